"""Allocation of hosts for replicas, with one module per scheduler."""
