"""Decides whether a user's SQL may run, and runs it in a process that can be killed. Read worker.py first."""
