"""The tests, and the tools that they share. DESIGN.md says which folder answers which question."""
