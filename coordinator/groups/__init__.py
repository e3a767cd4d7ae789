"""Decides failovers: which nodes are down, and the members and the primary of each group. Read failover.py first."""
