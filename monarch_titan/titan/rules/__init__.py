"""The rules for options that the adapters of all versions of TorchTitan apply."""
