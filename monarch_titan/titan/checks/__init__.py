"""Checks of a job against its checkpoint, its weights and its model, with the installed TorchTitan."""
