"""The messages between a run's processes, the rules that they share, and the run's event log."""
