"""The files in a run's folder: checkpoints, the event log, and requests of commands."""
