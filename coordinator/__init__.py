"""A coordinator decides every change of the shard map. Read coordinator.py first.

groups/failover.py decides a failover. Reads and writes never pass through a coordinator.
"""
