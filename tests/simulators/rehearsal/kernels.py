"""Counts the operators that would launch a kernel, their bytes in GPU memory, and the FLOPs of matrix products."""

from __future__ import annotations

from typing import ClassVar

import torch
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves


def _bytes(values):
    return sum(each.nbytes for each in tree_leaves(values) if isinstance(each, torch.Tensor) and not each.is_cpu)


class KernelCount(TorchDispatchMode):
    """Adds the operators of this thread to ``totals``. One for a list of tensors counts once, a collective never."""

    totals: ClassVar[dict[str, int]] = {"kernels": 0, "traffic": 0, "flops": 0}

    def __torch_dispatch__(self, operator, types, arguments=(), keywords=None):
        if DTensor in types:
            return NotImplemented
        result = operator(*arguments, **(keywords or {}))
        name = operator.name()
        if operator.is_view or "empty" in name or "c10d" in name:
            return result
        if name.endswith("mm"):  # the last tensor is the second factor
            *_, factor = (each for each in arguments if isinstance(each, torch.Tensor))
            self.totals["flops"] += 2 * result.numel() * factor.size(-2)
        read = arguments[1:] if name == "aten::copy_" else arguments
        written = arguments[0] if "_foreach" in name and result is None else result
        if traffic := _bytes(read) + _bytes(written):
            self.totals["kernels"] += 1
            self.totals["traffic"] += traffic
        return result
