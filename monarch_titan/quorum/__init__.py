"""TorchFT's quorum, the all-reduce across replicas, and the checks before it commits."""
