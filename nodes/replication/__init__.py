"""Decides the order of a group's log, and when an entry is committed. It knows no keys. Read log.py first."""
