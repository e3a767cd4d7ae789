"""Runs a machine on the real bus and clock. It does I/O and decides nothing. Read driver.py first."""
