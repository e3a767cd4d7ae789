"""`bus-kv console` and `bus-kv top`: a client that shows the cluster and runs planned operations. Read app.py first."""
