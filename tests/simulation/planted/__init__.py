"""Planted bugs. Each one breaks a rule in the production code, so that a test can prove that it notices."""
