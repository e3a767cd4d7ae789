"""What a node does about damage to its files, and its part in a scrub. Start with damage.py."""
