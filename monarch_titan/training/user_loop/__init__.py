"""Follows the loop of TorchTitan or of a user's trainer, and checks that it does what a replica relies on."""
