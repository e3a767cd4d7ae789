"""Faults in real processes under load, and the checkers of their histories. `run.py` is one trial of `make chaos`."""
