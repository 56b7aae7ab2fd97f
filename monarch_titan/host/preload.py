"""A trainer's imports, in the required order: the CPU device before TorchTitan.

The fork server loads this module before it forks, so the imports must not start a GPU's driver. A trainer that was not
forked loads it at startup.
"""

from monarch_titan import upstream
from monarch_titan.float8 import compiled
from monarch_titan.runtime.timeouts import GPU_CHECK_SECONDS
from monarch_titan.titan.compat import install_cpu_device

with upstream.gpus_counted_in_a_fork(GPU_CHECK_SECONDS):
    install_cpu_device()
    with upstream.gpu_described_as(upstream.accelerator() and compiled.architecture()):
        import monarch_titan.titan.byte_tokenizer
        import monarch_titan.titan.rank_setup
        import monarch_titan.titan.text_loader
        import monarch_titan.training.trainer  # noqa: F401
