"""The controller's files in a run's folder: the event log, the last failure, and requests of commands."""
