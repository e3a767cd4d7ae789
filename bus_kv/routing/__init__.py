"""Decides which node gets an operation, in which batch, and when it is sent again. Read router.py first."""
