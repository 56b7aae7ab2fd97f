"""The owner of a run's checkpoints, in its folder and its bucket: it chooses the one to resume from."""
