"""Synchronisation between replicas: the quorum, outer steps, averaged gradients and their exchange."""
