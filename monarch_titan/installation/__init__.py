"""The installed packages, the supported releases of TorchTitan, and which code is not a user's."""
