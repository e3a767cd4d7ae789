"""Damages the files of real nodes, and counts wrong answers and repairs. Read `trial.py` first."""
