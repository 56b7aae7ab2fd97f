"""Monarch actors that start, watch and stop the processes of replicas. Importing them does not load torch."""
