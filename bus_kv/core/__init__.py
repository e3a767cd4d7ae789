"""The contract between machines, which decide, and drivers, which do I/O. Read machine.py first."""
