"""Runs nats-server and a cluster as child processes on this machine. Read cluster.py first."""
