"""Runs one table of cases with the clients for Python, Node.js and Go. Read cases.json first, then runner.py."""
