"""Decides what a node reports: heartbeats, suspicions, health and readiness. Read heartbeats.py first."""
