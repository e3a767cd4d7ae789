"""The messages between the servers of a cluster: one module for each protocol, one class for each message.

Read base.py first, then replication.py and failover.py. inbox.py lists all requests to a node.

Decoding checks the presence, type and bounds of every field, so machines can rely on them. It drops unknown fields,
because a newer process may send them. A new field needs a default, because an older process does not send it.
"""
