"""Writes backups to a folder or to S3, and restores them. Read take.py first; folder.py writes the files."""
