"""The asyncio client. It decides what a call sends, and what its caller is told. Read client.py first."""
