"""Pins a returning rank's host memory before it connects to the lighthouse, where no peer waits for it.

Pinning takes about 1 s per GB. Within the first copies, it would stall all synchronous replicas of Llama 8B for 24 s.
A tensor that ``snapshot_sizes.py`` lacks, such as one of a callback, is pinned with its first snapshot.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Sequence

import torch

from monarch_titan.control.in_memory_checkpoint_rules import SLOTS
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.titan import installed
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.training.recovery.snapshot_sizes import block_sizes

logger = logging.getLogger(__name__)


def pin_slots(
    writer: SnapshotWriter, config: TrainerConfig, model_parts: Sequence[torch.nn.Module], device: torch.device
) -> None:
    """Pin the memory that an earlier attempt has left, and add any that the snapshots of ``model_parts`` will need.

    That is the memory of the copies if all ranks have room for them, or else that of a checkpoint's snapshot. All ranks
    of the replica call this together.
    """
    slots = writer.slots
    monarch = config.monarch
    options = installed.titan_options(config)
    saves = options.checkpoints and not options.load_only
    if not (slots.keeps_copies or saves):
        return
    with contextlib.suppress(OSError):  # the first snapshot finds the same, and reports it
        # The room check counts the snapshots of a replica that has left this host as free, so they go first.
        slots.keep_only(range(monarch.ranks_per_replica))
    if slots.keeps_copies:
        sizes = block_sizes(config, model_parts, SLOTS)
        if not writer.lack_of_room((1 + monarch.recovery.copies) * sum(sizes)):
            _pin(writer, sizes, device)
            return
    sizes = block_sizes(config, model_parts, 1)
    if saves and not writer.lack_of_room(sum(sizes)):
        slots.keeps_memory = True
        _pin(writer, sizes, device)


def _pin(writer: SnapshotWriter, sizes: Sequence[int], device: torch.device) -> None:
    try:
        writer.slots.prepare(sizes, device)
    except OSError as error:
        logger.info("host memory is not pinned in advance: %s", error)
