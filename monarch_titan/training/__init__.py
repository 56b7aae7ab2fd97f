"""A rank's trainer: its loop, batches, callbacks, checkpoints and recovery."""
