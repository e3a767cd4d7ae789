"""Seeds, scripted faults and planted bugs, all run in simulator/. Read test_stories.py first."""
