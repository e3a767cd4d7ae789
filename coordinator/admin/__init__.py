"""Answers operators: the admin verbs, disaster recovery, upgrades, and the cut of a backup. Read verbs.py first."""
