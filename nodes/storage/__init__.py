"""A node's files, and the processes that run user SQL. It executes effects and decides nothing. Read log.py first."""
