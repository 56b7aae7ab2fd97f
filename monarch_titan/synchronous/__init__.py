"""Synchronous training, in which replicas average their gradients at every step. Start with ``gradients.py``."""
