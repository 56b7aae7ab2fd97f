"""Checkpoints of a replica, from which a killed run continues bit for bit.

TorchTitan's checkpointer writes them, with all of its options. This module adds the global parameters, the outer
optimizer, the outer step count and the random number generators. It also decides when to save: at the first committed
outer step at or after a multiple of ``checkpoint.interval``. All replicas save at that step, so their folders together
hold the whole run.

The last step always saves the full state, so that the run can be extended. The model-only checkpoint that TorchTitan
would save instead (``checkpoint.last_save_model_only``) goes to a separate folder, ``model``.

A checkpoint that cannot be written, for example on a full disk, is reported and skipped so that training continues.
Only the final checkpoint is retried, for up to an hour.

``control.checkpoints`` decides which checkpoints are complete and which step the run continues from.
"""

from __future__ import annotations

import errno
import functools
import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.api import CheckpointException

from monarch_titan import titan, upstream
from monarch_titan.control.checkpoints import (
    MODELS,
    RankManifest,
    manifest_path,
    read_manifest,
    read_options,
    read_positions,
    step_folder,
    write_options,
    write_positions,
)
from monarch_titan.control.events import ExportRefused, WriteFailed
from monarch_titan.control.retention import retire
from monarch_titan.control.timeouts import FINAL_SAVE_SECONDS
from monarch_titan.titan.export import Export
from monarch_titan.training.checkpoints.extra_state import REPLICA, ExtraState, random_state, set_random_state
from monarch_titan.training.context import ReplicaContext
from monarch_titan.training.tensors import on_all_ranks

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

RETRY_SECONDS = 20.0
"""Pause between two attempts to write the final checkpoint."""

MIN_FREE_BYTES = 2**16
"""A disk with fewer free bytes counts as full. File systems rarely report exactly zero."""


class ReplicaCheckpoints(titan.Checkpointer):
    """A checkpointer that saves in step with the peers, writes manifests, and loads the step the controller chose."""

    @dataclass(kw_only=True, slots=True)
    class Config(titan.Checkpointer.Config):
        """TorchTitan's options."""

    trainer: MonarchTrainer
    """Set by the trainer once it is built and has a context."""
    requested_step: int | None = None
    """Step of an extra checkpoint, in a run without outer steps."""
    _random: bytes | None = None
    """Random state from the checkpoint, kept until the first data iterator is created."""
    _has_iterated = False
    _saving_step = 0
    """Step of the most recently started save."""
    _next_step = 0
    """Step of the save that is starting."""

    def join(self) -> None:
        """Load the replica's extra state after TorchTitan has loaded its own, and include it in later checkpoints."""
        if not self.enable:
            return
        extra = ExtraState(self.trainer)
        if self._context.load_step:
            self._load_from(step_folder(Path(self.folder), self._context.load_step), extra)
        self.states[REPLICA] = extra
        if (step := self._context.load_step) and step == titan.facts(self.trainer.config).steps and not self.load_only:
            self._save_model(step)  # the run that trained this step may not have saved the model

    def resume_data(self) -> int:
        """Return the number of batches of our shard before the dataloader position that TorchTitan has restored."""
        if not self.enable or not self._context.load_step or not self.loads_data_position:
            return 0
        return read_manifest(step_folder(Path(self.folder), self._context.load_step), dist.get_rank()).batches

    def _load_from(self, folder: Path, extra: ExtraState) -> None:
        membership, manifest = self.trainer.membership, read_manifest(folder, 0)
        reader = titan.CheckpointFormat.reader(folder, self.trainer.model_parts)
        names = reader.read_metadata().state_dict_metadata
        extra.expect(manifest, self.loads_data_position, names)
        with torch.no_grad():
            dcp.load({REPLICA: extra}, storage_reader=reader)
        self._random = extra.random
        if membership is not None and self.loads_data_position:
            # A replica that fails before its next outer step continues from here.
            membership.report_position(manifest.outer_step, membership.batches.own.position())
            marks = read_positions(folder, dist.get_rank())
            for shard, positions in marks.items():
                self._context.positions.learn({shard: {**self._context.positions.of(shard), **positions}})
            membership.batches.resume(marks, extra.trained)

    @property
    def _context(self) -> ReplicaContext:
        assert self.trainer.context is not None
        return self.trainer.context

    @property
    def _heals(self) -> bool:
        """Whether a peer's state will replace our own."""
        return self.trainer.manager is not None and self.trainer.manager.must_heal

    @property
    def _has_local_steps(self) -> bool:
        """Whether the parameters are this replica's own, as within a window."""
        return self.trainer.membership is not None and self.trainer.membership.sync.has_local_steps

    def resume_random(self, state: bytes) -> None:
        """Set the random state that applies once the next data iterator is created."""
        self._random = state

    def preserving_random_state(self, data: Iterable[Any]) -> Iterable[Any]:
        """Wrap ``data`` so that only the run's first iterator over it changes the random state.

        Creating an iterator draws a random number. An uninterrupted run creates none after a resume or a seek.
        """
        return _CustomIterable(data, self._iterator)

    def _iterator(self, data: Iterable[Any]) -> Iterator[Any]:
        before = random_state() if self._has_iterated else None
        iterator, self._has_iterated = iter(data), True
        if (state := self._random or before) is not None:
            set_random_state(state)
            self._random = None
        return iterator

    def _find_load_step(self, folder: str = "") -> int:
        """Ignore the folder's contents: unless the controller chose a step, training starts from scratch."""
        return -1

    def _load(self, step: int = -1) -> bool:
        if self._heals or self._context.needs_copy:
            return False
        chosen = self._context.load_step
        if not chosen:
            return super()._load()
        folder = step_folder(Path(self.folder), chosen)
        self.trainer.changed_options.stored = read_options(folder).get("optimizer", {})
        if self._is_from_this_run(folder):
            self.exclude_from_loading = []
        return super()._load(chosen)

    def _is_from_this_run(self, folder: Path) -> bool:
        """Return whether this run wrote the checkpoint. ``exclude_from_loading`` applies only to older ones."""
        config_file = Path(self._context.dump_folder).with_name("config.toml")
        return config_file.exists() and manifest_path(folder, 0).stat().st_mtime >= config_file.stat().st_mtime

    def _should_save(self, curr_step: int, last_step: bool = False) -> bool:
        membership = self.trainer.membership
        first = curr_step == 1 and self.enable_first_step_checkpoint
        if membership is None or last_step or first:
            return super()._should_save(curr_step, last_step or curr_step == self.requested_step)
        passed = curr_step // self.interval > (curr_step - membership.sync.interval) // self.interval
        return self.enable and not self.load_only and membership.committed and (passed or membership.seen.agreed.saves)

    def _save(self, curr_step: int, last_step: bool = False) -> bool:
        if not self._should_save(curr_step, last_step):
            return False
        folder = step_folder(Path(self.folder), curr_step)
        manifest_path(folder, dist.get_rank()).unlink(missing_ok=True)
        write_manifest = self._manifest_writer(folder, curr_step, within_window=last_step and self._has_local_steps)
        save, self._next_step = functools.partial(super()._save, curr_step, last_step), curr_step
        if not self._write(curr_step, save, folder, last=last_step):
            return False
        self._saving_step = curr_step
        if self.save_future is None:
            write_manifest()
        else:
            self.save_future.add_done_callback(lambda saved: saved.exception() or write_manifest())
        if last_step:
            self._save_model(curr_step)
        return True

    def _purge_stale_checkpoints(self, **_: object) -> None:
        """Delete only our own complete checkpoints. TorchTitan also takes a user's copies, and counts damaged ones."""
        if self.keep_latest_k > 0 and dist.get_rank() == 0:
            for folder in retire(Path(self.folder), self._next_step, self.keep_latest_k, self.keeps):
                self.purge_queue.put(str(folder))

    def _write(self, step: int, write: Callable[[], object], folder: Path, *, last: bool) -> bool:
        """Call ``write`` and return whether it succeeded. With ``last``, retry, and raise OSError at the deadline."""
        deadline = time.monotonic() + FINAL_SAVE_SECONDS
        while True:
            try:
                write()
                return True
            except CheckpointException as failure:
                if last and not on_all_ranks(time.monotonic() < deadline, self.trainer.device):
                    raise OSError(
                        f"the last checkpoint could not be written: {self._failure_reason(failure)}"
                    ) from failure
                self._abandon(step, failure, folder, again=last)
                if not last:
                    return False
            with self._context.progress.waiting():
                time.sleep(RETRY_SECONDS)

    def _save_last_step(self, curr_step: int) -> None:
        self.save_full_state(step_folder(Path(self.folder), curr_step))

    def _save_model(self, step: int) -> None:
        """Save the parameters alone to a separate folder, if configured.

        The checkpoint is already complete, so ``monarch-titan export`` can finish the job after an interruption.
        """
        if not self.last_save_model_only or self._has_local_steps:
            return
        models = Path(self._context.dump_folder) / MODELS
        if self.last_save_in_hf and self._export(step, step_folder(models, step)):
            return
        states, self.folder, in_hf, self.last_save_in_hf = self.folder, str(models), self.last_save_in_hf, False
        try:
            save = functools.partial(super()._save_last_step, step)
            self._write(step, save, step_folder(models, step), last=True)
        finally:
            self.folder, self.last_save_in_hf = states, in_hf

    def _export(self, step: int, folder: Path) -> bool:
        """Export the model for ``transformers``. Returns False, after a report, if it would be another model."""
        trainer, checkpoint = self.trainer, step_folder(Path(self.folder), step)
        with self._context.progress.waiting():  # no time limit: the model may be large
            export = Export.of(trainer.config, checkpoint, folder, tokenizer=trainer.tokenizer, record={})
            if not (obstacle := export.obstacle()):
                return self._write(step, export.on_all_ranks, export.partial, last=True)
        if dist.get_rank() == 0:
            self._context.report(ExportRefused(replica=self._context.replica, step=step, reason=obstacle))
        return False

    def _wait_for_saving(self) -> None:
        try:
            super()._wait_for_saving()
        except CheckpointException as failure:
            self.save_future = None
            self._abandon(self._saving_step, failure, step_folder(Path(self.folder), self._saving_step))

    def _abandon(self, step: int, failure: CheckpointException, folder: Path, *, again: bool = False) -> None:
        """Report a failed write and remove its files. All ranks call this together."""
        if dist.get_rank() == 0:
            self._report_failed(step, self._failure_reason(failure), again=again)
            shutil.rmtree(folder, ignore_errors=True)  # free the space for the next checkpoint

    def _report_failed(self, step: int, reason: str, *, again: bool = False) -> None:
        self._context.report(WriteFailed(replica=self._context.replica, step=step, error=reason, again=again))

    def _failure_reason(self, failure: CheckpointException) -> str:
        """Return the first failed rank's error in one line. Torch's message for a full disk is misleading."""
        if os.path.isdir(self.folder) and shutil.disk_usage(self.folder).free < MIN_FREE_BYTES:
            return os.strerror(errno.ENOSPC)
        error = upstream.root_cause(failure)
        if isinstance(error, OSError) and error.strerror:
            return error.strerror
        return (str(error).strip().splitlines() or [type(error).__name__])[0]

    def _manifest_writer(self, folder: Path, step: int, *, within_window: bool) -> Callable[[], None]:
        """Capture the current state, and return a function that writes this rank's manifest after the save."""
        membership, replicas = self.trainer.membership, self.trainer.config.monarch.shards
        rank, ranks = dist.get_rank(), dist.get_world_size()
        outer_step = membership.manager.current_step() if membership is not None else 0
        state = membership.sync.digest() if membership is not None else ""
        batches = membership.batches.own.drawn if membership is not None else 0
        positions = membership.batches.marks() if membership is not None else {}
        members = membership.manager.num_participants() if membership is not None else 1

        def write_manifest() -> None:
            names = sorted(path.name for path in folder.glob(f"__{rank}_*")) + [".metadata"] * (rank == 0)
            names.append(write_positions(folder, rank, positions))
            if rank == 0:
                names.append(write_options(folder, self.trainer.recorded_options))
            manifest = RankManifest.of(
                *(folder, names), rank=rank, ranks=ranks, replicas=replicas, outer_step=outer_step, state=state,
                batches=batches, members=members, within_window=within_window,
            )  # fmt: skip
            manifest.write(folder)

        def write_or_report() -> None:
            try:
                write_manifest()
            except OSError as error:
                self._report_failed(step, error.strerror or str(error))

        return write_or_report


@dataclass(frozen=True, slots=True)
class _CustomIterable:
    data: Iterable[Any]
    make: Callable[[Iterable[Any]], Iterator[Any]]

    def __iter__(self) -> Iterator[Any]:
        return self.make(self.data)
