"""Private and version-specific APIs of TorchTitan 0.3, each with its reason.

A contract test in ``tests/unit/upstream`` fails when one is no longer needed. Importing this module does not
load TorchTitan.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
import types
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

from monarch_titan import upstream
from monarch_titan.titan.compat import (
    fake_ranks,
    owner,
    start_structured_log,
)

if TYPE_CHECKING:
    import torch
    from torch.distributed.pipelining import PipelineStage
    from torchtitan.distributed import ParallelDims
    from torchtitan.trainer import Trainer

    from monarch_titan.titan.contract import TrainerConfig

__all__ = ["owner"]


def spmd_backend_needs_dtensor() -> bool:
    """Return whether torch is too old for TorchTitan's default SPMD backend: ``spmd_types`` needs 2.14."""
    import torch
    from packaging.version import Version

    return Version(torch.__version__) < Version("2.14.0.dev0")


@contextlib.contextmanager
def fake_world(rank: int, world_size: int, spmd_backend: str) -> Generator[None]:
    """Act as a rank of a fake job with an SPMD backend, which TorchTitan 0.3 keeps in a global variable."""
    from torchtitan.distributed import parallel_dims, utils

    backend = utils.get_spmd_backend()
    with fake_ranks(rank, world_size, parallel_dims):
        try:
            utils.set_spmd_backend(spmd_backend)
            yield
        finally:
            utils.set_spmd_backend(backend)


def flavor_tables(package: types.ModuleType) -> list[dict[str, Any]]:
    """Return the dictionaries in which a model's package has the function of each flavor."""
    return [table for name, table in vars(package).items() if name.endswith("_configs") and isinstance(table, dict)]


@contextlib.contextmanager
def flavors_built_with(choices: dict[str, str]) -> Generator[None]:
    """Give arguments, such as ``attn_backend``, to each flavor of the imported models that takes them.

    A configuration function builds its model with fixed choices, and may then convert or change it.
    """

    def build(flavor: Callable[..., Any], *values: Any, **arguments: Any) -> Any:
        call = inspect.signature(flavor).bind(*values, **arguments)
        call.arguments.update({name: value for name, value in choices.items() if name in call.signature.parameters})
        return flavor(*call.args, **call.kwargs)

    packages = [module for name, module in list(sys.modules.items()) if name.startswith("torchtitan.models.")]
    tables = [table for package in packages for table in flavor_tables(package)]
    entries = [(table, name, flavor) for table in tables for name, flavor in table.items() if callable(flavor)]
    for table, name, flavor in entries:
        table[name] = functools.partial(build, flavor)
    try:
        yield
    finally:
        for table, name, flavor in entries:
            table[name] = flavor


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
    step = schedule.step
    run = schedule._step_microbatches

    def step_microbatches(*, arg_mbs: Any = None, kwarg_mbs: Any = None, target_mbs: Any = None, **options: Any) -> Any:
        def run_given(_args: Any, _kwargs: Any, _targets: Any, *rest: Any, **options: Any) -> Any:
            return run(arg_mbs, kwarg_mbs, target_mbs, *rest, **options)

        schedule._step_microbatches = run_given
        return step(**options)

    schedule.step = step_microbatches


def keep_expert_load(schedule: Any) -> None:
    """Keep the experts' load while a pipeline schedule changes between validation and training.

    At each change, torch 2.13 finds the stages' shapes with an extra pass, whose tokens the experts count.
    """
    from monarch_titan.titan.model.model_parts import local

    if (initialize := getattr(schedule, "_initialize_pp_stages", None)) is None:
        return
    had_backward = schedule._has_backward

    def initialize_stages(stages: list[Any], *given: Any, **named: Any) -> Any:
        nonlocal had_backward
        if had_backward == schedule._has_backward:
            return initialize(stages, *given, **named)
        had_backward = schedule._has_backward
        buffers = (each for stage in stages for each in stage.submod.named_buffers())
        loads = [local(buffer) for name, buffer in buffers if name.endswith("tokens_per_expert_E")]
        values = [load.clone() for load in loads]
        result = initialize(stages, *given, **named)
        for load, value in zip(loads, values, strict=True):
            load.copy_(value)
        return result

    schedule._initialize_pp_stages = initialize_stages


def pass_attributes(trainer: Any) -> dict[str, Any]:
    """Return the attributes that a forward and backward pass needs, and that a trainer gets after its dataloader."""
    from torchtitan.distributed.utils import get_spmd_context

    context = get_spmd_context(parallel_dims=trainer.parallel_dims, spmd_typechecking=False)
    return {"train_context": context, "fwd_bwd_fn": trainer._forward_backward_body}


def check_pipeline(config: TrainerConfig, dims: ParallelDims) -> None:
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
    stand_ins = [
        types.SimpleNamespace(num_stages=stages, stage_index=index, group_size=dims.pp, group_rank=0, submod=None)
        for index in indices
    ]
    titan._build_pipeline_schedule(
        parallelism=parallelism,
        local_batch_size=config.training.local_batch_size,
        stages=cast("list[PipelineStage]", stand_ins),
        loss_fn=lambda: None,
    )


def dispatch_with(dispatcher: Any, exchange: Callable[..., torch.Tensor]) -> None:
    """Make an ``AllToAllTokenDispatcher`` send rows with ``exchange(rows, group, output_sizes, input_sizes)``.

    TorchTitan 0.3 does this exchange in a private method, between two permutations of the tokens.
    """
    dispatcher._dispatch_token_exchange = exchange


def unwrap_float8_experts(model: Any) -> None:
    """Give the FP8 experts in a model's configuration plain parameters, and let the layer call torchao's kernel.

    TorchTitan 0.3 wraps them in a tensor subclass of torchao's, with which it can neither save nor load a checkpoint.
    """
    from torchtitan.components.quantization.float8 import _float8_experts_cache
    from torchtitan.config.override import derive
    from torchtitan.models.common.moe import GroupedExperts

    for _, experts, parent, key in list(model.traverse(GroupedExperts.Config)):
        if (wrapping := owner(type(experts))) in _float8_experts_cache.values():
            setattr(parent, key, derive(experts, _plain_float8_experts(wrapping).Config))


@functools.cache
def _plain_float8_experts(wrapping: Any) -> Any:
    """Return a subclass, by which TorchTitan still knows that the model is quantized."""

    class PlainFloat8Experts(wrapping):
        @dataclass(kw_only=True, slots=True)
        class Config(wrapping.Config):
            pass

        def __init__(self, config: Config) -> None:
            super(wrapping, self).__init__(config)
            self.multiply = upstream.float8_grouped_mm()

        def _grouped_mm(self, *, A: torch.Tensor, B_t: torch.Tensor, offs: torch.Tensor) -> torch.Tensor:  # noqa: N803
            return self.multiply(A, B_t, offs=offs)

    return PlainFloat8Experts


def start_logging(config: Trainer.Config | None = None) -> None:
    """Start TorchTitan's log on stdout and, with a configuration, its structured log in ``dump_folder``."""
    from torchtitan.tools.logging import init_logger

    init_logger()
    if config is not None:
        start_structured_log(config)


def frozen(config: Any) -> Any:
    """Return a module's configuration whose parameters are not trained, as LoRA makes them."""
    from torchtitan.components.lora import _make_frozen_config

    return _make_frozen_config(config)
