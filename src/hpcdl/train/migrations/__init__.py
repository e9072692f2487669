"""Checkpoints and tasks of earlier releases, in terms of today's."""
