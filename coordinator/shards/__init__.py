"""Decides the steps that create, delete, split, merge and move shards. Read layout.py first."""
