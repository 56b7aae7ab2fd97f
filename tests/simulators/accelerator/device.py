"""``torch.sim``: what torch and TorchTitan call on the module of an accelerator, such as ``torch.cuda``."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import sys
from collections.abc import Generator
from importlib.abc import MetaPathFinder
from types import SimpleNamespace
from typing import Any

import torch

Stream, Event = torch.Stream, torch.Event

MEMORY = int(os.environ.get("SIM_MEMORY") or 2**30)
"""Bytes that a device says it has."""


def device_count() -> int:
    return torch.ops.sim.device_count()


def is_available() -> bool:
    return device_count() > 0


def current_device() -> int:
    return torch.ops.sim.current_device()


def set_device(device: Any) -> None:
    torch.ops.sim.set_device(device if isinstance(device, int) else torch.device(device).index or 0)


@contextlib.contextmanager
def device(device: Any) -> Generator[None]:
    """Have another one be the current device for a while."""
    before = current_device()
    set_device(device)
    try:
        yield
    finally:
        set_device(before)


def is_initialized() -> bool:
    return torch.ops.sim.is_initialized()


def _is_in_bad_fork() -> bool:
    return torch.ops.sim.is_in_bad_fork()


def busy(seconds: float) -> None:
    """Give the current stream work that takes so long."""
    torch.ops.sim.busy(seconds)


def synchronize(device: Any = None) -> None:
    torch.accelerator.synchronize(device)


def current_stream(device: Any = None) -> torch.Stream:
    return torch.accelerator.current_stream(device)


def stream(stream: torch.Stream | None) -> contextlib.AbstractContextManager[Any]:
    return contextlib.nullcontext() if stream is None else stream


def manual_seed_all(seed: int) -> None:
    torch.ops.sim.set_random_state(seed % 2**63, 0)


manual_seed = manual_seed_all


def get_rng_state(device: Any = None) -> torch.Tensor:
    """Seed and numbers drawn, 16 bytes."""
    return torch.tensor(torch.ops.sim.random_state()).view(torch.uint8)


def set_rng_state(state: torch.Tensor, device: Any = None) -> None:
    torch.ops.sim.set_random_state(*state.view(torch.int64).tolist())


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
"""The peaks that a rehearsal has taken for its own counts, and that the trainer must still see."""


def max_memory_allocated(device: Any = None) -> int:
    return max([torch.ops.sim.most_memory(), *earlier_peaks])


def reset_peak_memory_stats(device: Any = None) -> None:
    earlier_peaks.clear()
    torch.ops.sim.forget_most_memory()


def empty_cache() -> None:
    torch.ops.sim.empty_cache()


pinned: dict[int, int] = {}
"""Address -> size of the host memory that is registered for direct copies."""


def cudart() -> SimpleNamespace:
    """The calls of the runtime that pin host memory. As on a GPU, no page can be registered twice."""

    def register(address: int, size: int, flags: int) -> int:
        if any(start < address + size and address < start + length for start, length in pinned.items()):
            return 712
        pinned[address] = size
        return 0

    return SimpleNamespace(cudaHostRegister=register, cudaHostUnregister=lambda address: pinned.pop(address) and 0)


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
    """TorchFT 0.2 knows only CUDA and XPU: their streams, and gloo for their tensors."""
    import torchft
    from torchft import collectives, futures, manager, process_group, utils

    from monarch_titan.float8 import checks
    from tests.simulators.accelerator.group import chosen

    class ProcessGroupGloo(process_group.ProcessGroupGloo):
        """Gloo moves a GPU's tensors through the host."""

        def _create_pg(self, store: Any, rank: int, world_size: int) -> Any:
            group = chosen()(store, rank, world_size, self._timeout)
            group.accepted = ("sim", "cpu")
            return group

    torchft.ProcessGroupGloo = ProcessGroupGloo
    for module in (utils, collectives, futures, manager, process_group):
        for name, function in (("get_stream_context", stream), ("synchronize", synchronize)):
            if hasattr(module, name):
                setattr(module, name, function)
    checks.DEVICES.append("sim")
