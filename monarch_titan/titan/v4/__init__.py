"""Adapter for TorchTitan 0.4."""
