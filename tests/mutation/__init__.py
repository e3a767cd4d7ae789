"""Mutation testing: `make mutate`. See docs/contributing.md."""
