"""One save of a checkpoint: its state is captured between two steps, and written by a thread.

The files are those of ``torch.distributed.checkpoint``, whose planner also decides which rank writes a value that
several have. The thread has a process group of its own, so it never meets the collectives of training.

Rank 0 collects the metadata on that thread, where it competes with training for the GIL.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path
from typing import Any, cast

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.metadata import Metadata, MetadataIndex
from torch.distributed.checkpoint.planner import SavePlan, SavePlanner, WriteItemType
from torch.distributed.checkpoint.stateful import Stateful
from torch.distributed.checkpoint.storage import WriteResult
from torch.distributed.tensor import DTensor

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.step_files import manifest_path
from monarch_titan.runtime import shared_files
from monarch_titan.snapshots.serialization import identity, is_plain
from monarch_titan.training.saving.rank_files import CheckpointItem, SharedFiles, WrittenFile
from monarch_titan.training.saving.rank_values import DATALOADER, OF_RANKS, RankPlan, hash_of, index_in_state, separate

# The keys that the controller reads to reshard the data.
REPLICA = "replica"
"""The key of our parts of the state, next to TorchTitan's "train_state", "optimizer" and others."""
COMMITTED = "replica.batches.counts"
"""The batches of each shard in the global parameters."""
TRAINED = "replica.trained"
"""Those in the replica's own parameters."""
LOADER = f"{DATALOADER}."
"""The beginning of the keys of TorchTitan's dataloader."""


class TensorSharing(Enum):
    """The relation of a tensor to the tensors of the same name in other replicas."""

    OWN = auto()
    EQUAL = auto()
    ANY = auto()
    """They differ, but one of them is enough."""


@dataclass(frozen=True, kw_only=True, slots=True)
class TensorAccess:
    """Tells a save how to read the tensors of a state, and which of them are shared or equal."""

    sharing: Callable[[tuple[Any, ...], torch.Tensor], TensorSharing]
    """Classifies a local shard, given its path in the nested state."""
    equal: Mapping[Hashable, torch.Tensor]
    """``identity`` of a tensor -> another tensor with the same bytes."""
    reader: Callable[[torch.Tensor], Callable[[], torch.Tensor]]
    """Returns a function that gives the present value of a tensor on the CPU, until the save has ended."""


class CapturedState(dcp.DefaultSavePlanner):
    """A planner that has made its local plan, and captured all values, before the save begins.

    Args:
        by_rank: tells whether the ranks may differ in the value at a path of the nested state.
        reports: whether this is the reporting rank.
    """

    def __init__(
        self,
        state: Mapping[str, Any],
        tensors: TensorAccess,
        by_rank: Callable[[tuple[Any, ...]], bool],
        *,
        reports: bool,
    ) -> None:
        super().__init__()
        self._reports = reports
        plain = {name: each.state_dict() if isinstance(each, Stateful) else each for name, each in state.items()}
        super().set_up_planner(plain, is_coordinator=dist.get_rank() == 0)
        plan = super().create_local_plan()
        others = self._left_to_other_ranks()
        self._local_plan = replace(plan, items=[item for item in plan.items if item.index.fqn not in others])
        whole = (item.index for item in self._local_plan.items if item.type is not WriteItemType.SHARD)
        self._compared = [index for index in whole if dist.get_world_size() > 1 and by_rank(self.mappings[index.fqn])]
        self.items: dict[MetadataIndex, tuple[CheckpointItem, TensorSharing]] = {}
        """Equal tensors have the same CheckpointItem."""
        known: dict[Hashable, tuple[CheckpointItem, TensorSharing]] = {}
        for request in self._local_plan.items:
            name = request.index.fqn
            value = self.lookup_object(request.index)
            if request.type is WriteItemType.BYTE_IO:
                is_position = name.startswith((COMMITTED, TRAINED, LOADER))
                item = CheckpointItem(name=name, value=_captured(value), for_controller=is_position)
                self.items[request.index] = item, TensorSharing.OWN
            elif not (is_plain(value) and value.dim() and value.numel()):
                self.items[request.index] = CheckpointItem(name=name, value=tensors.reader(value)), TensorSharing.OWN
            else:
                tensor = tensors.equal.get(identity(value), value)
                if (key := identity(tensor)) not in known:
                    sharing = tensors.sharing(self.mappings[name], value)
                    read = tensors.reader(tensor)
                    known[key] = (
                        CheckpointItem(name=name, value=read, size=tensor.nbytes, equal=sharing is TensorSharing.EQUAL),
                        sharing,
                    )
                self.items[request.index] = known[key]
        self.state_dict = {}

    def _left_to_other_ranks(self) -> set[str]:
        """Divide the model's replicated tensors among the ranks that have them, so that only one captures each.

        TorchTitan 0.3 gathers all attention weights on every rank for a checkpoint: 27 GB for Llama 70B.
        """
        model = sorted((name, each) for name, each in self.state_dict.items() if len(self.mappings[name]) == 1)
        holders = [
            (name, each.device_mesh.mesh.flatten().tolist())
            for name, each in model
            if isinstance(each, DTensor) and all(placement.is_replicate() for placement in each.placements)
        ]
        return {name for index, (name, ranks) in enumerate(holders) if ranks[index % len(ranks)] != dist.get_rank()}

    def set_up_planner(self, state_dict: Any, storage_meta: Any = None, is_coordinator: bool = False) -> None:
        """Do nothing: the constructor has set up the planner."""

    def create_local_plan(self) -> SavePlan:
        hashes = {index.fqn: hash_of(self.items[index][0].value()) for index in self._compared}
        return RankPlan(self._local_plan.items, planner_data=self.mappings, hashes=hashes, reports=self._reports)

    def create_global_plan(self, all_plans: list[SavePlan]) -> tuple[list[SavePlan], Metadata]:
        return super().create_global_plan(separate(cast("list[RankPlan]", all_plans)))


def _captured(value: object) -> Callable[[], object]:
    """Save a value now, unless it cannot change. An optimizer has ten constants for each of its parameters."""
    if all(isinstance(each, int | float | str | None) for each in (value if isinstance(value, tuple) else (value,))):
        return lambda: value
    torch.save(value, saved := io.BytesIO())
    return saved.getvalue


class _Writer(dcp.FileSystemWriter):
    """Writes the data files of ``training.saving.rank_files``, and torch's own ``.metadata``."""

    def __init__(self, folder: Path, shares: SharedFiles, positions: bytes) -> None:
        super().__init__(folder)
        self._folder = folder
        self._shares = shares
        self._positions = positions
        self.files: list[WrittenFile] = []

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> torch.futures.Future[list[WriteResult]]:
        assert isinstance(planner, CapturedState)
        planned = {each.index: planner.items[index_in_state(each.index)] for each in plan.items}
        items = {id(item): (item, sharing) for item, sharing in planned.values()}
        own = [item for item, sharing in items.values() if sharing is TensorSharing.OWN]
        common = [item for item, sharing in items.values() if sharing is not TensorSharing.OWN]
        places: dict[int, tuple[str, int, int]] = {}
        with self._shares.activity.on_disk():
            for file, file_items in self._shares.write(own, common):
                self.files.append(file)
                places.update({id(item): (file.name, *span) for item, span in zip(file_items, file.spans, strict=True)})
        results = torch.futures.Future[list[WriteResult]]()
        found = ((index, places[id(item)]) for index, (item, _) in planned.items())
        results.set_result([WriteResult(index, place[2], upstream.stored_at(*place)) for index, place in found])
        return results

    def prepare_local_plan(self, plan: SavePlan) -> SavePlan:
        """Remove the remains of an earlier save. No rank writes before all have done so."""
        with self._shares.activity.on_disk():
            shared_files.refresh(self._folder)  # the controller may have moved the step of this name aside
            self._folder.mkdir(parents=True, exist_ok=True)
            for name in (manifest_path(Path(), dist.get_rank()), ".metadata"):
                (self._folder / name).unlink(missing_ok=True)
            self._shares.remove_old()
            self._shares.offer_positions(self._positions)
        return plan

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        with self._shares.activity.on_disk():
            super().finish(metadata, results)


def write(
    state: CapturedState, folder: Path, shares: SharedFiles, positions: bytes, group: dist.ProcessGroup | None
) -> list[WrittenFile]:
    """Write a checkpoint with all ranks, and return this rank's files. Raises CheckpointException on all.

    Args:
        positions: the data positions for the peers' checkpoints.
    """
    writer = _Writer(folder, shares, positions)
    try:
        dcp.save({}, storage_writer=writer, planner=state, process_group=group)
    finally:
        state.items.clear()  # TorchTitan rarely collects garbage, and they refer to the snapshot
    return writer.files


def is_of_torchtitan(key: str) -> bool:
    """Return whether TorchTitan's own checkpointer would have saved an entry too."""
    return key.partition(".")[0] not in (REPLICA, OF_RANKS)
