"""Checkpoints of a replica: their contents, and their writing in the background."""
