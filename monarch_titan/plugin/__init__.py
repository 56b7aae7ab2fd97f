"""The plugin: checks a TorchTitan job, prepares its run, and connects the controller to a cluster."""
