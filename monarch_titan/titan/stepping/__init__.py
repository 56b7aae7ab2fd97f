"""Changes to how TorchTitan's trainer takes a step: on CPUs, with other optimizers, for a warm-up, and in its logs."""
