"""Pins a returning rank's host memory before it connects to the lighthouse, where no peer waits for it.

Pinning takes about 1 s per GB. Within the first copies, it would stall all synchronous replicas of Llama 8B for 24 s.
The rank has no optimizer state yet, so the sizes follow from its parameters and the configuration. A tensor that they
lack, such as one of a callback, is pinned with its first snapshot.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import torch

from monarch_titan.control.copies import SLOTS
from monarch_titan.snapshots.memory import ALIGNMENT
from monarch_titan.snapshots.slots import RankSlots
from monarch_titan.titan import installed
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.training.sync.exchange import has_error_feedback
from monarch_titan.training.sync.outer.fragments import split
from monarch_titan.training.tensors import local, sharded

logger = logging.getLogger(__name__)

SCALARS = 64
"""Blocks for single numbers, such as learning rates, besides the step count of each parameter."""


def pin_slots(
    slots: RankSlots, config: TrainerConfig, model_parts: Sequence[torch.nn.Module], device: torch.device
) -> None:
    """Pin the memory that an earlier attempt has left, and add any that the snapshots of ``model_parts`` will need."""
    monarch = config.monarch
    options = installed.titan_options(config)
    if not (slots.keeps_copies or (options.checkpoints and not options.load_only)):
        return
    try:
        sizes = _block_sizes(config, model_parts, SLOTS if slots.keeps_copies else 1) if model_parts else []
    except Exception as error:  # noqa: BLE001 (a user's configuration of the optimizer may have any fields)
        logger.info("the sizes of the snapshots are not known in advance: %s", error)
        sizes = []
    try:
        # The room check counts the snapshots of a replica that has left this host as free, so they go first.
        slots.keep_only(range(monarch.ranks_per_replica))
        slots.reserve(sum(sizes) * (1 + monarch.recovery.copies if slots.keeps_copies else 1), monarch.procs_per_host)
        slots.prepare(sizes, device)
    except OSError as error:  # the first snapshot finds the same, and reports it
        logger.info("host memory is not pinned in advance: %s", error)
        return
    slots.keeps_memory = True


def _block_sizes(config: TrainerConfig, model_parts: Sequence[torch.nn.Module], snapshots: int) -> list[int]:
    """Return the bytes of each tensor in a number of snapshots."""
    parameters: list[tuple[str, torch.Tensor]] = [
        each for model in model_parts for each in sharded(model).named_parameters()
    ]
    trained = [local(parameter).nbytes for _, parameter in parameters if parameter.requires_grad]
    frozen = [local(parameter).nbytes for _, parameter in parameters if not parameter.requires_grad]
    buffers = [local(buffer).nbytes for model in model_parts for buffer in model.buffers()]
    scalars = [ALIGNMENT] * (len(parameters) + SCALARS)
    outer = _outer_sizes(config, parameters)
    others = [*frozen, *buffers, *scalars, *outer, *installed.model_size().optimizer_sizes(config, parameters)]
    section = config.fault_tolerance
    resets = bool(outer) and section.num_fragments == 1 and not section.fragment_update_alpha
    # Of two copies with different outer states, one is from right after an outer step and omits the parameters.
    omits_parameters = resets and config.monarch.recovery.copy_interval in (None, 0)
    return [size for size in others * snapshots + trained * (snapshots - omits_parameters) if size]


def _outer_sizes(config: TrainerConfig, parameters: list[tuple[str, torch.Tensor]]) -> list[int]:
    section = config.fault_tolerance
    if section.semi_sync_method == "none":
        return []
    sizes = []
    for fragment in split(parameters, section.num_fragments):
        numels = [local(each).numel() for _, each in fragment if each.requires_grad or section.sync_frozen_parameters]
        sizes += [torch.float32.itemsize * numel for numel in numels] * (2 if section.uses_momentum else 1)
        if has_error_feedback(config.float8_comm, sum(numels)):
            sizes.append(torch.float32.itemsize * sum(numels))
    return sizes
