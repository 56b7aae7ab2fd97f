"""Stand-ins for what a laptop lacks, and simulators that play failures against the real code. No tests are here.

Simulators, each with a command:
    histories      whole runs in one process and in virtual time, judged by their weights
    soak           random failures of real processes, judged in the same way
    month          months of host failures against the controller alone (``make bench-month``)
    rehearsal      one rank of a GPU recipe at its full size, which counts its memory
The stand-in for a GPU, and its parts:
    cuda           GPUs on which a CUDA build of torch runs the real NCCL
    instinct       those GPUs as AMD's MI325X, for compiled models
    driver         a GPU's driver below the launcher of the FP8 kernels
    machine        interpreters for the machine code of those kernels
The other modules each stand in for one thing, such as NFS, a bucket or an RDMA card.
"""
