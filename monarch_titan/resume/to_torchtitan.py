"""Turns a step of ours into one from which TorchTitan resumes without this package.

One replica's folder has the whole model and optimizer, but the data position of only its own shard. The new step has
hard links to that replica's files, and the positions of all shards.
"""

from __future__ import annotations

import dataclasses
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.reader_keys import RANK, named_part, readers_in, world_size_in
from monarch_titan.checkpoints.folder.resume_choice import ResumePoint, steps_in
from monarch_titan.errors import ConfigError
from monarch_titan.resume.data_layout import loader_states, merged
from monarch_titan.resume.plain import TORCHFT_POSITIONS, is_of_torchft, note_handed_over
from monarch_titan.resume.run import SavedRun
from monarch_titan.runtime.file_io import link_or_copy, sync_paths
from monarch_titan.titan.saving.checkpoint_reader import is_of_installed_release, written_by
from monarch_titan.titan.saving.plain_step import StepEntries
from monarch_titan.training.saving.rank_values import DATALOADER, hash_of
from monarch_titan.training.saving.save import LOADER, is_of_torchtitan


def hand_over(saved: SavedRun, point: ResumePoint, checkpoint: Path, target: Path) -> list[str]:
    """Write a replica's verified ``checkpoint`` to a new or empty folder. Returns notes. Raises ConfigError."""
    first = [replica for replica, step_dir in point.step_dirs.items() if step_dir == checkpoint]
    point = dataclasses.replace(point, replicas=[*first, *(each for each in point.replicas if each not in first)])
    try:
        # After resharding, positions count from those of the earlier readers, which only our data manifest has.
        states = [] if point.data_layout else loader_states(saved, point)
    except KeyError:
        states = []
    loaders = merged(states)

    def keeps(key: str) -> bool:
        return is_of_torchtitan(key) and not key.startswith(LOADER)

    entries = StepEntries(checkpoint)
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".export-", dir=target.parent) as staging:
            folder = Path(staging, "step")
            folder.mkdir()

            def link(file: Path) -> str:
                name = f"linked{file.name}"  # if TorchTitan saves this step again, it must not write through the link
                link_or_copy(file, folder / name)
                return name

            entries.describe(folder, keeps, {DATALOADER: loaders} if loaders else {}, link)
            sync_paths(folder)
            folder.rename(target)
        sync_paths(target.parent)
        if target.parent == saved.folder.plain_checkpoints:
            note_handed_over(saved.folder, point.step)
    except OSError as error:
        raise ConfigError(f"{checkpoint} cannot be exported to {target}: {error.strerror or error}.") from error
    notes = [*_data_notes(point, states, target), *_model_notes(point, entries.keys())]
    if later := [step for step in steps_in(target.parent) if step > point.step]:
        load_step = f"checkpoint.load_step = {point.step}"
        notes.append(f"TorchTitan would resume from its own step-{max(later)}, unless you set {load_step}")
    return notes


def _data_notes(point: ResumePoint, states: list[dict[str, Any]], target: Path) -> Iterator[str]:
    anew = "set checkpoint.exclude_from_loading = ['dataloader'], and the data begins anew"
    loaders = named_part(merged(states))
    readers = world_size_in(loaders)
    if is_of_torchft(target):
        yield (
            f"TorchTitan's TorchFT trainer ignores this step's data positions and loads its older ones from "
            f"{TORCHFT_POSITIONS}, so it would repeat the data that the replicas have trained"
        )
    if point.options.get("dataloader.dataset") == "local_text":
        yield f"TorchTitan alone cannot read local_text: with another dataset, {anew}"
    elif not loaders or len(readers_in(loaders)) < readers:
        yield f"the checkpoint lacks the position of a data shard: {anew}"
    elif readers and not is_of_torchft(target):
        yield f"the data continues with {readers} data-parallel rank{'s' if readers > 1 else ''}; with others, {anew}"
    if key := _disputed_key(states):
        yield f"the dataloader's {key} differs between ranks but names none, so all continue with that of one of them"


def _disputed_key(states: list[dict[str, Any]]) -> str:
    """Return a flat key for which the ranks' states have different values, or an empty string."""
    hashes: dict[str, bytes] = {}
    for state in states:
        for key, value in upstream.flattened(state)[0].items():
            if RANK not in key and hashes.setdefault(key, hash_of(value)) != hash_of(value):
                return key
    return ""


def _model_notes(point: ResumePoint, keys: list[str]) -> Iterator[str]:
    """Name what this package has changed, and TorchTitan alone would do differently."""
    if added := point.record.make_up.added:
        yield (
            f"the run has added {added} steps for missed ones, so its schedule is at step {point.planned_step}: keep "
            f"the schedule's length with lr_scheduler.total_steps, and raise training.steps by {added}"
        )
    base = point.options["torchtitan"]
    if base["tokenization"] == "transformers":
        yield "TorchTitan may add other special tokens to a text than torchtitan.tokenization = 'transformers' has"
    has_experts = any(".router." in key for key in keys)
    if has_experts and base["routing"] == "transformers" and written_by(point.options) == 3:
        yield "TorchTitan 0.3 routes otherwise than torchtitan.routing = 'transformers': give its model those routers"
    if not is_of_installed_release(point.options):
        yield f"the step is for TorchTitan 0.{written_by(point.options)}, which has written it"
