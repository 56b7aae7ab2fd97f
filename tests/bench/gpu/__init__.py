"""``make bench-gpu``: this package beside stock TorchTitan under torchrun, and its FP8 kernels, on one GPU."""
