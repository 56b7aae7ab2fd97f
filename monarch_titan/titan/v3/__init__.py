"""Adapter for TorchTitan 0.3."""
