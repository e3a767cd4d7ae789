"""Decides what a get returns and what a put does. Read store.py first; write.py evaluates a put."""
