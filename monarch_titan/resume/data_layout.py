"""A run that resumes with other replicas, ranks, readers or dataloader workers reshards its data.

So does one with another length of sequences, on which the parts of long documents depend. What the readers have left
goes into the data manifest, with about 100 bytes for each source and reading process.

The new readers pack other samples than the old ones would have, and ``seen_batches`` counts from 0 again.
"""

from __future__ import annotations

import contextlib
import dataclasses
import pickle
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.positions import ledger
from monarch_titan.checkpoints.folder.reader_keys import RANK, named_part, readers_in, world_size_in
from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.step_files import read_manifest
from monarch_titan.errors import ConfigError, reason_of
from monarch_titan.resume.data import has_other_parts, local_sources
from monarch_titan.resume.run import SavedRun
from monarch_titan.stored.step import rank_degrees
from monarch_titan.titan import installed
from monarch_titan.titan.saving.checkpoint_reader import CheckpointReader, load_alone
from monarch_titan.titan.text.local_text import DATA_RANKS
from monarch_titan.training.saving.rank_layout import RankLayout
from monarch_titan.training.saving.save import COMMITTED, LOADER, TRAINED

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


@dataclasses.dataclass(frozen=True, slots=True)
class _Processes:
    """The processes that read the data."""

    shards: int
    ranks: int
    data_ranks: int
    """Ranks that read different data, in all shards together."""
    workers: int
    stages: int
    """The number of pipeline stages, if it decides which rank has which data position; else 1."""

    @property
    def sharing(self) -> int:
        """Ranks that read the same data."""
        return self.shards * self.ranks // self.data_ranks

    def __str__(self) -> str:
        details = [f"{self.sharing} ranks share a batch"] if self.sharing > 1 else []
        details += [f"{self.stages} pipeline stages"] if self.stages > 1 else []
        details += [f"{self.workers} worker{'s' if self.workers > 1 else ''} each"] if self.workers else []
        return f"{self.shards} x {self.ranks} ranks" + (f" ({', '.join(details)})" if details else "")


def with_data_layout(point: ResumePoint, config: MonarchTrainer.Config, saved: SavedRun) -> ResumePoint:
    """Add the readers' positions and a note to a resume point if the data is resharded. Raises ConfigError.

    Args:
        point: lists only the replicas whose checkpoints will be loaded.
    """
    options = installed.titan_options(config)
    if not options.loads_data_position:
        return point
    layout = RankLayout.of(options)
    if (saved_layout := RankLayout.recorded(point.options)) is None:
        degrees = rank_degrees(point, saved.files.require_intact)
        saved_layout = layout if degrees is None else RankLayout(**degrees)
    # Replicas with peers save data positions by rank. TorchTitan saves them by reader (data-parallel rank), no matter
    # which ranks share that reader.
    by_rank = config.fault_tolerance.enable and read_manifest(point.step_dirs[point.replicas[0]], 0).state
    now = _Processes(
        shards=config.monarch.data_shards,
        ranks=config.monarch.ranks_per_replica,
        data_ranks=config.monarch.data_shards * layout.dp,
        workers=getattr(options.data.loader, "num_workers", 0) or 0,
        stages=layout.pp if by_rank and layout.dp > 1 else 1,
    )
    workers = point.options.get("dataloader.num_workers")
    before = _Processes(
        shards=point.saved_replicas,
        ranks=point.saved_ranks,
        data_ranks=point.options.get(DATA_RANKS, point.saved_replicas * min(saved_layout.dp, point.saved_ranks)),
        workers=now.workers if workers is None else workers,
        stages=saved_layout.pp if by_rank and saved_layout.dp > 1 else 1,
    )
    is_local = any(dataset.section == options.data.section for dataset, _ in local_sources(config))
    if before == now:
        if is_local and has_other_parts(config, point):
            with contextlib.suppress(KeyError):  # the parts then keep their size until a later start
                return dataclasses.replace(point, readers=_readers(saved, point))
        return point
    if not is_local:
        reason = f"only the dataset local_text can reshard its data, not {options.data.name or 'this dataloader'}"
        raise _refusal(point, before, now, reason, "set them as they were")
    try:
        readers = _readers(saved, point)
    except KeyError as error:
        remedy = "train as before until the next checkpoint"
        raise _refusal(point, before, now, "the checkpoint lacks the exact position of a shard", remedy) from error
    note = f"the data was divided among {before}, and now is among {now}; reading resumes where it was"
    return dataclasses.replace(point, readers=readers, notes=[*point.notes, note])


def _refusal(point: ResumePoint, before: _Processes, now: _Processes, reason: str, remedy: str) -> ConfigError:
    options = ["monarch.num_replicas", "monarch.procs_per_host", "dataloader.num_workers"]
    if before.stages != now.stages or before.sharing != now.sharing:
        options += [f"parallelism.{kind}_parallel_degree" for kind in ("tensor", "context", "pipeline")]
    exclude = "checkpoint.exclude_from_loading"
    return ConfigError(
        f"{', '.join(options[:-1])} and {options[-1]} must give {before}, as when step {point.step} was saved, got "
        f"{now}: {reason}. Either {remedy}, or read the data from its beginning with {exclude} = ['dataloader'].",
        related=[*options, exclude],
    )


def _readers(saved: SavedRun, point: ResumePoint) -> list[dict[str, Any]]:
    """Return the dataset's state in each reading process: worker 0 of all ranks, then worker 1, and so on.

    Raises KeyError if a state is unknown.
    """
    loaders = merged(loader_states(saved, point))
    ranks = loaders.pop("world_size", 1)
    by_rank = {
        int(key.removeprefix(RANK)): upstream.dataset_states(pickle.loads(each)) for key, each in loaders.items()
    }
    workers = max(map(len, by_rank.values()), default=1)
    return [by_rank[rank][worker] if rank in by_rank else {} for worker in range(workers) for rank in range(ranks)]


def merged(states: Iterable[dict[str, Any]]) -> dict[str, Any]:
    """Unite the states of several ranks by their flat keys, as torch does when all of them save."""
    values: dict[str, Any] = {}
    paths: dict[str, Any] = {}
    for own_values, own_paths in map(upstream.flattened, states):
        values |= own_values
        paths |= own_paths
    return upstream.nested(values, paths)


def loader_states(saved: SavedRun, point: ResumePoint) -> list[dict[str, Any]]:
    """Return the state of each rank's dataloader in all shards that were read. Raises KeyError if one is unknown."""
    checkpoints = [point.step_dirs[replica] for replica in point.replicas]
    if not (counts := _values(saved, checkpoints[0], COMMITTED).get(COMMITTED)):  # the replica had no peers
        own = {key.removeprefix(LOADER): value for key, value in _values(saved, checkpoints[0], LOADER).items()}
        return _whole_shard([own], point)
    # A sync delay leaves trained batches uncommitted. Within a window, replicas return to the global parameters.
    for checkpoint in (checkpoint for checkpoint in checkpoints if not read_manifest(checkpoint, 0).within_window):
        counts = list(map(max, counts, _values(saved, checkpoint, TRAINED).get(TRAINED, counts)))
    try:
        return _states_at(counts, saved, point, of_all=False)
    except KeyError:
        return _states_at(counts, saved, point, of_all=True)


def _states_at(counts: list[int], saved: SavedRun, point: ResumePoint, *, of_all: bool) -> list[dict[str, Any]]:
    """Return the states of the dataloaders after each shard's count of batches. Raises KeyError."""
    positions = ledger(saved.folder.all_checkpoints(), point, saved.files.fetch, of_all=of_all).of(range(len(counts)))
    states = []
    for shard, count in enumerate(counts):
        if count:
            states += _whole_shard([positions[shard][rank][count] for rank in range(point.saved_ranks)], point)
    return states


def _whole_shard(states: list[dict[str, Any]], point: ResumePoint) -> list[dict[str, Any]]:
    """Return the states of a shard's dataloaders. Raises KeyError unless they have all of its readers."""
    shard = named_part(merged(states))
    if len(readers_in(shard)) * point.saved_replicas < world_size_in(shard):
        raise KeyError(RANK)
    return states


def _values(saved: SavedRun, checkpoint: Path, prefix: str) -> dict[str, Any]:
    """Return the entries of a checkpoint whose keys begin with ``prefix``. They must be no tensors."""
    reader = CheckpointReader(checkpoint)
    values = {key: None for key in reader.read_metadata().state_dict_metadata if key.startswith(prefix)}
    places = reader.read_metadata().storage_data
    try:
        saved.files.require_intact(
            checkpoint, {place.relative_path for index, place in places.items() if index.fqn in values}
        )
    except OSError as error:
        raise ConfigError.about("checkpoint.folder", f"{checkpoint.name} cannot be read: {reason_of(error)}") from error
    load_alone(values, reader)
    return values
