"""Experiments that compare two configurations in one run. `__main__.py` lists them: `python -m tests.bench --help`."""
