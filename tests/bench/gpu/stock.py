"""TorchTitan's entry point without torchao, which Llama does not use, and which Triton 3.9 cannot import."""

import sys

sys.modules["torchao"] = None  # also in the process that writes the checkpoints, which imports this module

if __name__ == "__main__":
    from torchtitan.train import main

    main()
