"""The measurements of `bus-kv bench`, which size a cluster. Read workloads.py first."""
