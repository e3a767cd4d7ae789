"""The commands of `bus-kv`: their options, output and exit codes. Read app.py first, then command.py."""
