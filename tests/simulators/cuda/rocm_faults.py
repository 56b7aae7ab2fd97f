"""Functions that give this process's NCCL a fault of RCCL, under its name in ``upstream.ROCM_FAULTS``."""

import ctypes


def _hide_revoke():
    find = ctypes.CDLL.__getitem__
    ctypes.CDLL.__getitem__ = lambda library, name: find(library, "absent" if name == "ncclCommRevoke" else name)


def _block_while_connecting():
    ctypes.c_bool.in_dll(ctypes.CDLL("libcuda.so.1"), "stand_in_connects_blocking").value = True


BEHAVIOURS = {"no revoke": _hide_revoke, "blocking connect": _block_while_connecting}
