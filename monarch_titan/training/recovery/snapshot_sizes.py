"""The sizes of a rank's snapshots before it has an optimizer state, from its parameters and the configuration."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

import torch

from monarch_titan.diloco.fragments import shard_sizes
from monarch_titan.diloco.outer_state import OuterStateSizes, sizes_of
from monarch_titan.rank.tensors import local, sharded
from monarch_titan.snapshots.memory_file import ALIGNMENT
from monarch_titan.titan import installed
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.training.recovery.trainer_state import optimizer_tensors

logger = logging.getLogger(__name__)

SCALARS = 64
"""Blocks for single numbers, such as learning rates, besides the step count of each parameter."""


def block_sizes(config: TrainerConfig, model_parts: Sequence[torch.nn.Module], snapshots: int) -> list[int]:
    """Return the bytes of each tensor in a number of snapshots. The list is empty if they are not known."""
    parameters = _parameters(model_parts)
    if not parameters:
        return []
    try:
        inner = installed.model_size().optimizer_sizes(config, parameters)
    except Exception as error:  # noqa: BLE001 (a user's configuration of the optimizer may have any fields)
        logger.info("the sizes of the snapshots are not known in advance: %s", error)
        return []
    trained = [local(parameter).nbytes for _, parameter in parameters if parameter.requires_grad]
    frozen = [local(parameter).nbytes for _, parameter in parameters if not parameter.requires_grad]
    buffers = [local(buffer).nbytes for model in model_parts for buffer in model.buffers()]
    scalars = [ALIGNMENT] * (len(parameters) + SCALARS)
    outer = outer_sizes(config, parameters).tensors
    others = [*frozen, *buffers, *scalars, *outer, *inner]
    section = config.fault_tolerance
    resets = bool(outer) and section.num_fragments == 1 and not section.fragment_update_alpha
    # Of two copies with different outer states, one is from right after an outer step and omits the parameters.
    omits_parameters = resets and config.monarch.recovery.copy_interval in (None, 0)
    return [size for size in others * snapshots + trained * (snapshots - omits_parameters) if size]


def healing_bytes(config: TrainerConfig, model_parts: Sequence[torch.nn.Module], optimizers: Any) -> int:
    """Return the host memory that a rank needs to heal, beyond what it has now. Returns 0 if that is not known.

    ``OuterStatePlacement`` adds an outer state that it keeps on the host.
    """
    if not (sizes := block_sizes(config, model_parts, 1)):
        return 0
    parameters = _parameters(model_parts)
    outer = outer_sizes(config, parameters)
    received = sum(sizes) - sum(outer.residuals)
    if not all(local(each).is_cpu for _, each in parameters):
        return received
    # On a CPU or with offloading, training itself is about to take host memory too.
    gradients = sum(local(each).nbytes for _, each in parameters if each.requires_grad)
    inner = sum(installed.model_size().optimizer_sizes(config, parameters))
    loaded = sum(local(each).nbytes for each in optimizer_tensors(optimizers))
    state = 0 if config.fault_tolerance.outer_state == "host" else sum(outer.tensors)
    return received + gradients + max(0, inner - loaded) + state


def _parameters(model_parts: Sequence[torch.nn.Module]) -> list[tuple[str, torch.Tensor]]:
    return [each for model in model_parts for each in sharded(model).named_parameters()]


def outer_sizes(config: TrainerConfig, parameters: list[tuple[str, torch.Tensor]]) -> OuterStateSizes:
    """Return the sizes of the outer state that a job will have for these parameters."""
    section = config.fault_tolerance
    return sizes_of(section, config.float8_comm, shard_sizes(section, parameters))
