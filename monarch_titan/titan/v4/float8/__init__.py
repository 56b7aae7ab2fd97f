"""FP8 layers, which TorchTitan 0.4 lacks for some GPUs."""
