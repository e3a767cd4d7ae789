"""Everything behind the command `bus-kv`. The library imports none of it. Read cli/app.py first."""
