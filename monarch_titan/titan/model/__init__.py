"""TorchTitan's models: what this package's options change in them, and what they hold and cost."""
