"""Checks of options, checkpoints and weights that all versions of TorchTitan share."""
