"""`make bench` (peers.py), and experiments that compare two configurations in one run: `python -m tests.bench -h`."""
