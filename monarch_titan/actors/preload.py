"""A trainer's imports, in the required order: the CPU device before TorchTitan.

The fork server loads this module before it forks. A trainer that was not forked loads it at startup.
"""

from monarch_titan import titan

titan.install_cpu_device()


import monarch_titan.titan.byte_tokenizer  # noqa: E402
import monarch_titan.titan.text_loader  # noqa: E402
import monarch_titan.training.trainer  # noqa: E402, F401
