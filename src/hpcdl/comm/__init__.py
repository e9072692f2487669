"""Communicators and their ranks: nodes, shared memory, the consistency check, agreed errors and the progress engine."""
