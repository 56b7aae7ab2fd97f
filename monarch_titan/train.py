"""TorchTitan's main with CPU support: ``torchrun -m monarch_titan.train``.

Use it to debug one replica on a host without GPUs. With GPUs, ``torchrun -m torchtitan.train`` does the same.
"""

from monarch_titan import titan

if __name__ == "__main__":
    titan.main()
