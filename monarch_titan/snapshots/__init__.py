"""A host's store of snapshots in memory, and their transfer between hosts. It knows nothing of training."""
