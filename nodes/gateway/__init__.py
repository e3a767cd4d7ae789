"""Routes the requests that any node accepts, and drives transactions and watches. Read gateway.py first."""
