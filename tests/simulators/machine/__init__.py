"""The kernels' machine code, executed on a CPU.

The compilers' output for each GPU runs through ``KernelLauncher`` into one of two interpreters: ``cdna`` for AMD's
code objects, as llvm-objdump disassembles them, and ``ptx`` for NVIDIA's. ``gpu.Gpu`` compares the result with the
reference, and counts bytes and write requests. In ``hip_runtime``, gfx942 also passes through ``HipDriver`` and AMD's
own runtime and loader; only the Linux driver below them is a stand-in.

The interpreters raise ``Fault`` for an unknown instruction or modifier, an access outside the call's tensors, a store
into an input, a misaligned access on NVIDIA, a shuffle with a lane that does not reach it, and a load from shared
memory without a barrier. If a new compiler emits an unknown instruction, add it from the vendor's manual.

They do not model timing, wait counts, hazards or the inner steps of AMD's division, and PTX is not compiled further.

Besides the compilers of the extra ``kernels``, the tests need:

- ``llvm-objdump-22`` on the PATH: ``apt-get install llvm-22``, or conda-forge's ``llvm-tools=22``;
- ``MONARCH_TITAN_TEST_HIP=PREFIX``, after ``micromamba create -p PREFIX -c conda-forge hip-runtime-amd=6.3.3``.

Without one of them its tests are skipped, which is a failure in CI.
"""
