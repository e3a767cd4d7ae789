"""Decides which groups an SQL query reads, and fetches their rows. Read query.py first."""
