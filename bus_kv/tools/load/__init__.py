"""Reads and writes the data of `bus-kv load` and `bus-kv dump`, and decides which rows are valid.

Read rows.py first.
"""
