"""Checkpoints as TorchTitan and torch write them."""
