"""The work of a group's member: it admits requests, and takes part in failovers and moves. Read requests.py first."""
