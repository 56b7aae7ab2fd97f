"""The port's implementation for TorchTitan 0.4."""
