"""Decides which replicas and shards should move, split or merge. Read balancer.py first."""
