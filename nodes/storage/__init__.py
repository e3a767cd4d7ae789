"""A node's files, and the processes that run user SQL. This package executes effects and makes no decisions."""
