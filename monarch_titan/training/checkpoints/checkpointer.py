"""Checkpoints of a replica, from which a killed run continues bit for bit.

They hold TorchTitan's state, and its checkpointer loads them. This module adds the global parameters, the outer
optimizer, the outer step count and the random number generators. It also decides when to save: at the first committed
outer step at or after a multiple of ``checkpoint.interval``. All replicas save at that step, so their folders together
hold the whole run.

The last step always saves the full state, so that the run can be extended. The model-only checkpoint that TorchTitan
would save instead (``checkpoint.last_save_model_only``) goes to a separate folder, ``model``.

A checkpoint that cannot be written, for example on a full disk, is reported and skipped so that training continues.
Only the final checkpoint is retried, for up to an hour.

``checkpoints.background`` writes them. ``control.folder.checkpoints`` decides which are complete and which step the run
continues from.
"""

from __future__ import annotations

import functools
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

from monarch_titan import titan
from monarch_titan.control.events import ExportRefused, WriteFailed
from monarch_titan.control.folder.checkpoint_files import (
    MODELS,
    manifest_path,
    read_manifest,
    read_options,
    read_positions,
    step_folder,
)
from monarch_titan.control.folder.retention import retire
from monarch_titan.runtime.timeouts import FINAL_SAVE_SECONDS
from monarch_titan.titan import installed
from monarch_titan.titan.compat import forget_model_state, full_state, save_model
from monarch_titan.titan.hf.export import Export
from monarch_titan.training.checkpoints.background import BackgroundSaves, failure_reason
from monarch_titan.training.checkpoints.extra_state import REPLICA, ExtraState, random_state, set_random_state
from monarch_titan.training.checkpoints.final_model import save_once
from monarch_titan.training.context import ReplicaContext
from monarch_titan.training.progress import Phase
from monarch_titan.training.tensors import on_all_ranks

if TYPE_CHECKING:
    from monarch_titan.training.state.contents import Contents
    from monarch_titan.training.state.copies import Copies
    from monarch_titan.training.trainer import MonarchTrainer

RETRY_SECONDS = 20.0
"""Pause between two attempts to write the final checkpoint."""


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
    _saves: BackgroundSaves | None = None

    def join(self, copies: Copies, contents: Contents) -> None:
        """Load the replica's extra state after TorchTitan has loaded its own, and include it in later checkpoints."""
        if not self.enable:
            return
        extra, step = ExtraState(self.trainer), self._context.sources.load_step
        if step:
            self._load_from(step_folder(Path(self.folder), step), extra)
        self.states[REPLICA] = extra
        self._saves = BackgroundSaves(self.trainer, self._context, copies, contents, self._retire)
        if step and step == installed.titan_options(self.trainer.config).steps and not self.load_only:
            self._save_model(step)  # the run that trained this step may not have saved the model
        forget_model_state(self)

    def resume_data(self) -> int:
        """Return the number of batches of our shard before the dataloader position that TorchTitan has restored."""
        if not self.enable or not (step := self._context.sources.load_step) or not self.loads_data_position:
            return 0
        return read_manifest(step_folder(Path(self.folder), step), dist.get_rank()).batches

    def _load_from(self, folder: Path, extra: ExtraState) -> None:
        membership, manifest = self.trainer.membership, read_manifest(folder, 0)
        reader = installed.checkpoint_reader(folder, self.trainer.model_parts)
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
        if self._context.sources.saved is None:
            return False
        chosen = self._context.sources.load_step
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
        """Start a save in the background. Only the last one is complete when this returns."""
        if not self._should_save(curr_step, last_step):
            return False
        if self._saves is None:  # TorchTitan's seed checkpoint, from before the loop
            return super()._save(curr_step, last_step)
        folder, saves, state = (
            step_folder(Path(self.folder), curr_step),
            self._saves,
            functools.partial(full_state, self),
        )
        if not last_step:
            saves.start(curr_step, folder, state)
            forget_model_state(self)
            return True
        write = functools.partial(saves.write_now, curr_step, folder, state)
        self._write_last(curr_step, write, folder)
        self._save_model(curr_step)
        return True

    def maybe_wait_for_saving(self, seconds: float | None = None) -> None:
        """Wait until the checkpoint that is being written is complete or given up, or for at most ``seconds``."""
        if self._saves is not None:
            self._saves.wait(seconds)

    def _retire(self, saved: int, last: bool) -> None:
        """Delete only our own complete checkpoints. TorchTitan also takes a user's copies, and counts damaged ones."""
        if self.keep_latest_k > 0 and (self.purges_at_last_step or not last):
            for folder in retire(Path(self.folder), saved, self.keep_latest_k, self.keeps):
                self.purge_queue.put(str(folder))

    def _write_last(self, step: int, write: Callable[[], object], folder: Path) -> None:
        """Call ``write`` until it succeeds. Raises OSError at the deadline."""
        deadline = time.monotonic() + FINAL_SAVE_SECONDS
        while True:
            try:
                write()
                return
            except CheckpointException as failure:
                reason = failure_reason(failure, folder)
                if not on_all_ranks(time.monotonic() < deadline, self.trainer.device):
                    raise OSError(f"the last checkpoint could not be written: {reason}") from failure
            if dist.get_rank() == 0:
                self._context.report(WriteFailed(replica=self._context.replica, step=step, error=reason, again=True))
                shutil.rmtree(folder, ignore_errors=True)  # free the space for the next try
            with self._context.progress.waiting():
                time.sleep(RETRY_SECONDS)

    def _save_model(self, step: int) -> None:
        """Save the parameters alone to a separate folder, if configured.

        The checkpoint is already complete, so ``monarch-titan export`` can finish the job after an interruption.
        """
        if not self.last_save_model_only or self._has_local_steps:
            return
        context, membership = self._context, self.trainer.membership
        folder = step_folder(Path(context.dump_folder) / MODELS, step)
        write = functools.partial(self._write_model, step, folder)
        with context.progress.waiting():  # no time limit: the model may be large
            if membership is None or self.trainer.config.monarch.data_shards == 1:
                write()
            else:
                save_once(folder, context, context.signed(f"model {membership.sync.checksum()}"), write)

    def _write_model(self, step: int, folder: Path) -> None:
        if self.last_save_in_hf and self._export(step, folder):
            return
        states, self.folder, in_hf, self.last_save_in_hf = self.folder, str(folder.parent), self.last_save_in_hf, False
        try:
            with self._context.progress.waiting(Phase.PAUSE):
                self._write_last(step, functools.partial(save_model, self, step), folder)
        finally:
            self.folder, self.last_save_in_hf = states, in_hf

    def _export(self, step: int, folder: Path) -> bool:
        """Export the model for ``transformers``. Returns False, after a report, if it would be another model."""
        trainer, checkpoint = self.trainer, step_folder(Path(self.folder), step)
        export = Export.of(trainer.config, checkpoint, folder, tokenizer=trainer.tokenizer, record={})
        if not (obstacle := export.obstacle()):
            self._write_last(step, export.on_all_ranks, export.partial)
            return True
        if dist.get_rank() == 0:
            self._context.report(ExportRefused(replica=self._context.replica, step=step, reason=obstacle))
        return False


@dataclass(frozen=True, slots=True)
class _CustomIterable:
    data: Iterable[Any]
    make: Callable[[Iterable[Any]], Iterator[Any]]

    def __iter__(self) -> Iterator[Any]:
        return self.make(self.data)
