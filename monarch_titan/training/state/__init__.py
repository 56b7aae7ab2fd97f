"""A rank's state: its parts, their snapshots in host memory, and the recovery of a restarted replica."""
