"""The ranks of a run: their groups, devices and random streams."""
