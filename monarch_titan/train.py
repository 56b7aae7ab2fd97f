"""TorchTitan's own main with the CPU device in place: ``torchrun -m monarch_titan.train``.

For debugging one replica under torchrun on a machine without an accelerator; ``torchrun -m torchtitan.train`` does the
same where there is one.
"""

from monarch_titan import titan

if __name__ == "__main__":
    titan.main()
