"""Slow replicas: their detection, the limits on their windows, and their replacement."""
