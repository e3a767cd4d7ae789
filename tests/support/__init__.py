"""What several tests share. Read cluster.py first: it runs a cluster of real processes."""
