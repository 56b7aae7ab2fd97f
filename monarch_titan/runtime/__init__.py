"""What all processes of a run share: tasks, files, addresses, signals and timeouts. Standard library only."""
