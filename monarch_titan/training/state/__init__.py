"""Snapshots of a rank's state in host memory, and the return of a restarted replica from them."""
