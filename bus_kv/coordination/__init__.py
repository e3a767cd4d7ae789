"""The decisions of locks and sessions: who is next, when to refresh, and when a key is lost. Read lock.py first."""
