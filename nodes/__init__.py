"""A node holds replicas of the data, and serves reads and writes. Read replica.py first, then node.py.

kv/write.py evaluates a put, replication/log.py commits it, and storage/log.py fsyncs it.
"""
