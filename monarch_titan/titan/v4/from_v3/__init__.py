"""Options, configurations and checkpoints of TorchTitan 0.3, on 0.4."""
