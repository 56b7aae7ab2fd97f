"""Private and version-specific APIs of TorchTitan 0.3, each with its reason.

A contract test in ``tests/unit/test_upstream.py`` fails when one is no longer needed. Importing this module does not
load TorchTitan.
"""

from __future__ import annotations

import contextlib
import inspect
import logging
import os
import sys
import types
from collections.abc import Callable, Generator
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch_titan import upstream

if TYPE_CHECKING:
    import torch
    from torchtitan.components.checkpointer import CheckpointManager
    from torchtitan.distributed import ParallelDims
    from torchtitan.trainer import Trainer


class _CpuDevice(types.ModuleType):
    """``torch.cpu`` with the calls that TorchTitan makes on ``torch.cuda``."""

    def __getattr__(self, name: str) -> Any:
        import torch

        return getattr(torch.cpu, name)

    def get_device_name(self, device: object = None) -> str:
        return "CPU"

    def get_device_properties(self, device: object = None) -> types.SimpleNamespace:
        import psutil

        return types.SimpleNamespace(total_memory=psutil.virtual_memory().total, name="CPU")

    def memory_stats(self, device: object = None) -> dict[str, int]:
        import psutil

        resident = psutil.Process().memory_info().rss
        return {
            "active_bytes.all.peak": resident,
            "reserved_bytes.all.peak": resident,
            "num_alloc_retries": 0,
            "num_ooms": 0,
        }

    def reset_peak_memory_stats(self, device: object = None) -> None:
        return

    def empty_cache(self) -> None:
        return

    def set_device(self, device: object) -> None:
        return

    def current_device(self) -> int:
        return 0

    def device_count(self) -> int:
        return int(os.environ.get("LOCAL_WORLD_SIZE", "1"))


def _all_to_all(outputs: list[torch.Tensor], inputs: list[torch.Tensor], group: Any = None) -> None:
    """``torch.distributed.all_to_all`` for parts of any size, over ``all_to_all_single``."""
    import torch
    import torch.distributed as dist

    sizes = [tensor.numel() for tensor in outputs]
    received = torch.empty(sum(sizes), dtype=outputs[0].dtype, device=outputs[0].device)
    sent = torch.cat([tensor.reshape(-1) for tensor in inputs])
    dist.all_to_all_single(received, sent, sizes, [tensor.numel() for tensor in inputs], group=group)
    for output, part in zip(outputs, received.split(sizes), strict=True):
        output.copy_(part.view_as(output))


def install_cpu_device() -> None:
    """Make TorchTitan run on torch 2.13, and on the CPU if there is no GPU.

    TorchTitan 0.3 selects its device at import and supports only GPUs. Its modules copy the result, so call this before
    importing any of them. On every device, it also calls ``torch.distributed.set_timeout`` after the first step, which
    is new in torch 2.14.
    """
    import torch.distributed as dist

    if not hasattr(dist, "set_timeout"):
        from torch.distributed.distributed_c10d import _set_pg_timeout

        def set_timeout(timeout: timedelta, group: Any = None) -> None:
            _set_pg_timeout(timeout, group)

        dist.set_timeout = set_timeout  # type: ignore[attr-defined]
    if upstream.accelerator() is not None:
        return
    dist.all_to_all = _all_to_all  # type: ignore[assignment]
    if "torchtitan.trainer" in sys.modules:
        return  # too late to train here; a process that only launches replicas does not need it
    import torchtitan.tools.utils as tools

    if tools.device_type != "cpu":
        tools.device_type, tools.device_module = "cpu", _CpuDevice("monarch_titan_cpu")


def spmd_backend_needs_dtensor() -> bool:
    """Return whether torch is too old for TorchTitan's default SPMD backend: ``spmd_types`` needs 2.14."""
    import torch
    from packaging.version import Version

    return Version(torch.__version__) < Version("2.14.0.dev0")


def owner(config: type) -> Any:
    """Return the class that a ``Config`` builds. TorchTitan 0.3 keeps it in a private attribute."""
    return config._owner  # type: ignore[attr-defined]


@contextlib.contextmanager
def fake_world(rank: int, world_size: int, spmd_backend: str) -> Generator[None]:
    """Act as one of ``world_size`` CPU ranks with no-op collectives, and restore all global state afterwards.

    TorchTitan 0.3's fake backend shards on the device selected at import. Without a GPU that is "cuda" and fails; with
    a GPU, FSDP would open a needless CUDA context. It also logs each mesh. DTensor (torch 2.13 and 2.14) caches the
    meshes of destroyed process groups and returns them for equal meshes, which FSDP then rejects. Raises RuntimeError
    if the process has joined a real job.
    """
    import torch.distributed as dist
    from torch.distributed.tensor.debug import _clear_sharding_prop_cache
    from torchtitan.distributed import parallel_dims, utils

    if dist.is_initialized():
        raise RuntimeError("a process that is a rank of one job cannot pretend to be a rank of another")
    device, backend, disabled = parallel_dims.device_type, utils.get_spmd_backend(), logging.root.manager.disable
    _clear_sharding_prop_cache()
    utils.init_fake_mode(world_size, rank=rank)
    try:
        logging.disable(logging.WARNING)
        parallel_dims.device_type = "cpu"
        utils.set_spmd_backend(spmd_backend)
        yield
    finally:
        utils.set_spmd_backend(backend)
        parallel_dims.device_type = device
        logging.disable(disabled)
        dist.destroy_process_group()
        _clear_sharding_prop_cache()


def build_block_masks_with(build: Callable[..., Any]) -> None:
    """Build attention masks with ``build`` instead of torch's ``create_block_mask``.

    TorchTitan 0.3 and torch's context parallelism compile that function, which takes seconds in every process.
    """
    from torch.distributed.tensor.experimental._context_parallel import _attention as context_parallel
    from torchtitan.models.common import attention

    modules: tuple[Any, ...] = (attention, context_parallel)
    for module in modules:
        module._compiled_create_block_mask = build


def take_microbatches(schedule: Any) -> None:
    """Make a pipeline schedule accept micro-batches that are already split.

    TorchTitan 0.3 calls ``step(arg_mbs=..., kwarg_mbs=..., target_mbs=...)``, which is new in torch 2.14. In 2.13,
    ``step`` accepts only whole batches, so this replaces the arguments that it passes to ``_step_microbatches``.
    """
    if "arg_mbs" in inspect.signature(schedule.step).parameters:
        return
    step, run = schedule.step, schedule._step_microbatches

    def step_microbatches(*, arg_mbs: Any = None, kwarg_mbs: Any = None, target_mbs: Any = None, **options: Any) -> Any:
        def run_given(_args: Any, _kwargs: Any, _targets: Any, *rest: Any, **options: Any) -> Any:
            return run(arg_mbs, kwarg_mbs, target_mbs, *rest, **options)

        schedule._step_microbatches = run_given
        return step(**options)

    schedule.step = step_microbatches


def check_pipeline(config: Trainer.Config, dims: ParallelDims) -> None:
    """Raise ValueError for a pipeline that the first pipeline rank could not build; nothing is built.

    TorchTitan 0.3 and torch check the numbers of layers, stages and micro-batches only while they build a pipeline.
    This calls their private functions with stages that have no modules.
    """
    from torchtitan.distributed import pipeline_parallel as titan

    parallelism = config.parallelism
    stages, layers, first, last = titan._get_pipeline_metadata(dims, parallelism, config.model_spec.model)
    if parallelism.module_fqns_per_model_part is None:
        titan._generate_llm_fqn_per_model_part(stages, layers, first, last)
    else:
        stages = len(parallelism.module_fqns_per_model_part)
    schedule = parallelism.pipeline_parallel_schedule
    indices = titan._get_pp_rank_to_stage_indices_mapping(0, dims.pp, schedule, stages)
    titan._build_pipeline_schedule(
        parallelism=parallelism,
        local_batch_size=config.training.local_batch_size,
        stages=[
            types.SimpleNamespace(num_stages=stages, stage_index=index, group_size=dims.pp, group_rank=0, submod=None)
            for index in indices
        ],
        loss_fn=lambda: None,
    )


def save_full_state(checkpoints: CheckpointManager, folder: Path) -> None:
    """Write the whole training state synchronously, regardless of the options."""
    from torchtitan.components.checkpointer.dcp import AsyncMode

    state = checkpoints._flattened_model_states_sd()
    checkpoints.dcp_save(state, str(folder), AsyncMode.DISABLED, enable_garbage_collection=True)


def dispatch_with(dispatcher: Any, exchange: Callable[..., torch.Tensor]) -> None:
    """Make an ``AllToAllTokenDispatcher`` send rows with ``exchange(rows, group, output_sizes, input_sizes)``.

    TorchTitan 0.3 does this exchange in a private method, between two permutations of the tokens.
    """
    dispatcher._dispatch_token_exchange = exchange


def start_logging(config: Trainer.Config | None = None) -> None:
    """Start TorchTitan's log on stdout and, with a configuration, its structured log in ``dump_folder``."""
    from torchtitan.observability.structured_logger import init_structured_logger
    from torchtitan.tools.logging import init_logger

    init_logger()
    if config is not None:
        enable = config.debug.enable_structured_logging
        init_structured_logger(source="training", output_dir=config.dump_folder, enable=enable)


def main() -> None:
    """Run TorchTitan's command line, on the CPU if there is no GPU."""
    install_cpu_device()
    import torchtitan.train

    torchtitan.train.main()
