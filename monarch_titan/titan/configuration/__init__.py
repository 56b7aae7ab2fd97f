"""TorchTitan's configurations: the functions that make them, and the names, defaults and effects of their options."""
