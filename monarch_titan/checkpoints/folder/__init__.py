"""Checkpoints in a run's folder: their files, the history of starts, and which of them may be deleted."""
