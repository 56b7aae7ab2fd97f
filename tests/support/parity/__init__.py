"""Small projects that extend TorchTitan, as its users write them. Only ``torchrun.py`` imports monarch_titan."""
