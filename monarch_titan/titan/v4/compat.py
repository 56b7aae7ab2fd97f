"""Private and version-specific APIs of TorchTitan 0.4, each with its reason.

The tests in ``tests/unit/titan/v4`` fail when one of them changes. Importing this module does not load TorchTitan.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import importlib
import sys
from collections.abc import Callable, Generator
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from monarch_titan.titan import moved_names
from monarch_titan.titan.compat import (
    fake_ranks,
    owner,
    start_structured_log,
)

if TYPE_CHECKING:
    from torch.distributed.pipelining import PipelineStage
    from torchtitan.distributed.parallelism_context import ParallelismContext

__all__ = ["owner"]


def start_logging(config: Any = None) -> None:
    """Start TorchTitan's log on stdout and, with a configuration, its structured log in ``dump_folder``."""
    from torchtitan.observability.logging import init_logger

    init_logger()
    if config is not None:
        start_structured_log(config)


def replace_kernels(
    *, block_mask: Callable[..., Any], flex: Callable[..., Any], varlen: Callable[..., Any], experts: Callable[..., Any]
) -> None:
    """Replace the GPU kernels of attention and experts in this process.

    TorchTitan 0.4 derives a class for each window, kind of context parallelism and bias, and looks up masks by class.
    Its overrides would need a twin of each class, but all of them end in these four functions.
    """
    from torchtitan.models.common.attention import attention
    from torchtitan.models.common.linear import GroupedLinear

    attention._compiled_create_block_mask = block_mask
    attention.FlexInnerAttention._compiled_flex_attn = flex
    attention.VarlenInnerAttention.forward = varlen  # the method itself rounds to bfloat16
    GroupedLinear._grouped_mm = experts


def is_traced(tensor: Any) -> bool:
    """Return whether a tensor has no values, because graph_trainer is tracing the step."""
    from torch._subclasses.fake_tensor import is_fake

    return is_fake(tensor)


def before_checkpointer(engine: Any, prepare: Callable[[], dict[str, Any]]) -> None:
    """Call ``prepare`` once an engine has built model and optimizers, and add the states it returns to checkpoints.

    ``TrainingEngine.initialize`` builds all three, and calls no public method in between.
    """
    build = engine._initialize_checkpointer

    def prepare_and_build(*, extra_states: dict[str, Any], **arguments: Any) -> None:
        build(extra_states=extra_states | prepare(), **arguments)

    engine._initialize_checkpointer = prepare_and_build


def prepare_passes(engine: Any) -> None:
    """Let an engine run forward and backward passes before it has a checkpointer. It does this again afterwards.

    A CUDA graph from this call would never finish its warm-up, for which TorchTitan's later graphs may wait.
    """
    training = engine.config.training
    engine.config.training = copy.copy(training)
    moved_names.write(engine.config, "training.disable_cuda_graphs", True)
    engine._initialize_forward_backward()
    engine.config.training = training


def without_device_assertions() -> contextlib.AbstractContextManager[None]:
    """Skip the assertion with which ``Optim.step`` checks the loss and the gradient norm. It has no option for that."""
    import torch

    return _skipping(torch, "_assert_async")


@contextlib.contextmanager
def _skipping(module: object, check: str) -> Generator[None]:
    """Replace a module's function by one that does nothing, for a block."""
    original = getattr(module, check)
    setattr(module, check, lambda *_: None)
    try:
        yield
    finally:
        setattr(module, check, original)


@contextlib.contextmanager
def fake_world(rank: int, world_size: int) -> Generator[None]:
    """Act as a rank of a fake job. TorchTitan 0.4 would keep its meshes, and check the next model against them."""
    from torchtitan.distributed import parallelism_context
    from torchtitan.distributed.spmd_types import set_spmd_meshes

    with fake_ranks(rank, world_size, parallelism_context):
        try:
            yield
        finally:
            # TorchTitan reads None as no mesh, but has no call that unsets one.
            set_spmd_meshes(dense_mesh=None, sparse_mesh=None, dense_sp_enabled=False)  # type: ignore[arg-type]


@contextlib.contextmanager
def uncounted_aux_losses() -> Generator[None]:
    """Keep a model that is built in the block, and never trained, out of TorchTitan's count of auxiliary losses.

    TorchTitan divides the logged auxiliary losses by the number of such losses that the process has built.
    """
    from torchtitan.models.common.aux_loss import AuxLoss

    counts = AuxLoss._group_counts.copy()
    try:
        yield
    finally:
        AuxLoss._group_counts = counts


def is_quantizable(layer: Any) -> bool:
    """Return whether a ``Linear.Config`` can be converted. TorchTitan's converters check this only on a GPU."""
    from torchtitan.config.transform.quantization import _QUANTIZABLE_LINEAR_CLASSES

    return owner(type(layer)) in _QUANTIZABLE_LINEAR_CLASSES


def gains_from_float8(layer: Any) -> bool:
    """Return whether a ``Linear.Config`` is large enough for rowwise FP8. torchao's private filter needs a module."""
    import torch
    from torchao.float8 import _auto_filter_for_recipe

    module = torch.nn.Linear(layer.in_features, layer.num_linears * layer.out_features, device="meta")
    return _auto_filter_for_recipe("rowwise", filter_fqns=[])(module, "")


@contextlib.contextmanager
def flavors_built_with(choices: dict[str, Any]) -> Generator[None]:
    """Replace arguments of each ``build_model_config`` call, such as ``parallelism``, in the imported models.

    Most recipes build their model for a fixed parallelism and attention, and then convert it. Their table of flavors
    is the only place where a file's choices can enter before that.
    """

    def build(flavor: Callable[..., Any], *values: Any, **arguments: Any) -> Any:
        return flavor(*values, **{name: choices.get(name, value) for name, value in arguments.items()})

    modules = [module for name, module in list(sys.modules.items()) if name.startswith("torchtitan.models.")]
    tables = [vars(module).get("MODEL_FLAVORS", {}) for module in modules]
    entries = [(table, name, entry) for table in tables for name, entry in table.items() if isinstance(entry, tuple)]
    for table, name, (flavor, *rest) in entries:
        table[name] = (functools.partial(build, flavor), *rest)
    try:
        with _without_check_of_axes() if moved_names.since(5) else contextlib.nullcontext():
            yield
    finally:
        for table, name, entry in entries:
            table[name] = entry


def _without_check_of_axes() -> contextlib.AbstractContextManager[None]:
    """Let a function with one expert-parallel degree return a model for another. Our last check has the file's."""
    return _skipping(importlib.import_module("torchtitan.config.validation"), "_validate_declared_parallel_axes")


def compile_region_names() -> list[str]:
    """Return the valid entries of ``local_compile_regions``. The public check also compiles them."""
    from torchtitan.distributed.local_compile import _LOCAL_COMPILE_CALLBACKS

    return sorted(_LOCAL_COMPILE_CALLBACKS)


def check_pipeline(config: Any) -> None:
    """Cut the model into stages and build the schedule of rank 0, which raises if they do not fit.

    TorchTitan's public function needs a process group and a model.
    """
    from torchtitan.distributed import pipeline_parallel as pipeline

    options = config.parallelism
    pp = config.parallelism.pipeline_parallel_degree
    sizes = pipeline._get_pipeline_metadata(cast("ParallelismContext", SimpleNamespace(pp=pp)), options, config.model)
    parts = options.pipeline_parallel_module_fqns_per_model_part or pipeline._generate_llm_fqn_per_model_part(*sizes)
    stages = [
        SimpleNamespace(num_stages=len(parts), stage_index=index, group_size=pp, group_rank=0, submod=None)
        for index in pipeline._get_pp_rank_to_stage_indices_mapping(
            0, pp, options.pipeline_parallel_schedule, len(parts)
        )
    ]
    pipeline._build_pipeline_schedule(
        parallelism=options,
        num_microbatches=options.num_pp_microbatches,
        stages=cast("list[PipelineStage]", stages),
        loss_fn=lambda: None,
    )


def wrap_unshuffled_datasets(*, repeated: Callable[[Any], Any], stream: Callable[[Any], Any]) -> None:
    """Let ``repeated`` repeat a reader's rows, and ``stream`` wrap a stream. No configuration reaches these places."""
    from torchtitan.components.data import dataset, sources

    build_rows = dataset.SingleDatasetConfig._build_map_dataset
    open_stream = sources._HuggingFaceCursorIterator.__init__

    def build(self: Any, dataset: Any, *, context: Any, dataset_iteration_policy: Any) -> Any:
        policy = dataset_iteration_policy
        if policy.shuffle or not policy.repeat:
            return build_rows(self, dataset, context=context, dataset_iteration_policy=policy)
        once = dataclasses.replace(policy, repeat=False)
        return repeated(build_rows(self, dataset, context=context, dataset_iteration_policy=once))

    def open_(self: Any, dataset: Any, *, repeat: bool, shuffle: bool) -> None:
        open_stream(self, dataset if shuffle else stream(dataset), repeat=repeat, shuffle=shuffle)

    dataset.SingleDatasetConfig._build_map_dataset = build
    sources._HuggingFaceCursorIterator.__init__ = open_
