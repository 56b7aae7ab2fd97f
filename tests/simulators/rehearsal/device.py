"""``torch.sim``: what torch and TorchTitan call on the module of an accelerator, such as ``torch.cuda``."""

from __future__ import annotations

import contextlib
import importlib.util
import sys
from importlib.abc import MetaPathFinder
from types import SimpleNamespace
from typing import Any

import torch

Stream, Event = torch.Stream, torch.Event

MEMORY = 0
"""Bytes that the device says it has. The rehearsal sets it."""


def device_count() -> int:
    return 1


def is_available() -> bool:
    return True


is_initialized = is_available


def _is_in_bad_fork() -> bool:
    return False


def current_device() -> int:
    return 0


def set_device(device: Any) -> None:
    """There is only one."""


def device(device: Any) -> contextlib.AbstractContextManager[None]:
    return contextlib.nullcontext()


def synchronize(device: Any = None) -> None:
    torch.accelerator.synchronize(device)


def current_stream(device: Any = None) -> torch.Stream:
    return torch.accelerator.current_stream(device)


def stream(stream: torch.Stream | None) -> contextlib.AbstractContextManager[Any]:
    return contextlib.nullcontext() if stream is None else stream


def manual_seed_all(seed: int) -> None:
    """The device draws with the CPU's generator."""


manual_seed = manual_seed_all


def get_rng_state(device: Any = None) -> torch.Tensor:
    return torch.zeros(16, dtype=torch.uint8)  # a GPU's seed and offset


def set_rng_state(state: torch.Tensor, device: Any = None) -> None:
    """See ``manual_seed_all``."""


def get_amp_supported_dtype() -> list[torch.dtype]:
    return [torch.bfloat16, torch.float16]


def get_device_name(device: Any = None) -> str:
    return "sim"


def get_device_properties(device: Any = None) -> SimpleNamespace:
    return SimpleNamespace(name="sim", total_memory=MEMORY)


def memory_stats(device: Any = None) -> dict[str, int]:
    most = torch.ops.sim.most_memory()
    pools = {f"{kind}_bytes.all.peak": most for kind in ("active", "reserved", "allocated")}
    return {**pools, "num_alloc_retries": 0, "num_ooms": 0}


def memory_allocated(device: Any = None) -> int:
    return torch.ops.sim.used_memory()


memory_reserved = memory_allocated


def mem_get_info(device: Any = None) -> tuple[int, int]:
    return MEMORY - memory_allocated(), MEMORY


earlier_peaks: list[int] = []
"""Those that the trainer has reset."""


def max_memory_allocated(device: Any = None) -> int:
    return torch.ops.sim.most_memory()


def reset_peak_memory_stats(device: Any = None) -> None:
    earlier_peaks.append(max_memory_allocated())
    torch.ops.sim.forget_most_memory()


def empty_cache() -> None:
    """The device has no cache."""


def cudart() -> SimpleNamespace:
    return SimpleNamespace(cudaHostRegister=lambda *_: 0, cudaHostUnregister=lambda _: 0)


# TorchFT -------------------------------------------------------------------------------------------------------------


def install() -> None:
    """Have TorchFT and our own operations know the device as soon as somebody imports TorchFT."""
    sys.meta_path.insert(0, _WithTorchFT())


class _WithTorchFT(MetaPathFinder):
    def find_spec(self, name: str, path: Any, target: Any = None) -> Any:
        if name != "torchft":
            return None
        sys.meta_path.remove(self)
        spec = importlib.util.find_spec(name)
        execute = spec.loader.exec_module

        def execute_and_adapt(module: Any) -> None:
            execute(module)
            _adapt()

        spec.loader.exec_module = execute_and_adapt
        return spec


def _adapt() -> None:
    """TorchFT 0.2 knows only CUDA and XPU, and their streams."""
    from torchft import collectives, futures, manager, process_group, utils

    from monarch_titan.float8 import checks

    for module in (utils, collectives, futures, manager, process_group):
        for name, function in (("get_stream_context", stream), ("synchronize", synchronize)):
            if hasattr(module, name):
                setattr(module, name, function)
    checks.DEVICES.append("sim")
