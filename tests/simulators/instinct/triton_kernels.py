"""Compile the Triton kernels in Inductor's code to machine code.

python -m tests.simulators.instinct.triton_kernels FOLDER

It writes each kernel's code object beside the code. Of a kernel's variants for tuning, it compiles the first.
"""

import sys
from pathlib import Path

from torch._inductor import config
from torch._inductor.async_compile import AsyncCompile
from torch._inductor.codecache import PyCodeCache
from torch._inductor.runtime import triton_helpers
from torch._inductor.runtime.triton_heuristics import CachingAutotuner


def main(folder):
    # Loading the code must not start HIP's runtime.
    triton_helpers.set_driver_to_gpu = lambda: None
    AsyncCompile.triton = lambda self, name, source, **_: getattr(PyCodeCache.load(source), name)
    AsyncCompile.wait = lambda self, scope: None
    config.use_static_cuda_launcher = False
    for path in folder.glob("*.py"):
        for number, kernel in enumerate(vars(PyCodeCache.load(path.read_text())).values()):
            if isinstance(kernel, CachingAutotuner):
                compiled = kernel._precompile_config(kernel.configs[0]).kernel
                path.with_suffix(f".{number}.hsaco").write_bytes(compiled.asm["hsaco"])


if __name__ == "__main__":
    main(Path(sys.argv[1]))
