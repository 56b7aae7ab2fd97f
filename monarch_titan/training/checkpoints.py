"""Checkpoints of a replica from which a killed run goes on bit for bit.

TorchTitan's CheckpointManager writes them, with all of its options. Ours is what it does not know: the global
parameters and the outer optimizer, the manager's count of outer steps, random number generators, and when: at the
first inner step at or after a multiple of ``checkpoint.interval`` at which the replica commits with its peers. All
replicas save there, so that the same step of every replica's folder makes up the whole run.

The last step is always saved so that a run can go on from it with more steps. The model alone, which TorchTitan would
save in its place (``checkpoint.last_save_model_only``), has a folder of its own, ``model``.

A checkpoint that cannot be written, because the disk is full, say, is reported and left out: training is worth more
than it. Only the last one of a run has to be: there may be room for it within the hour.

What of it is whole, and which step the run goes on from, is for ``control.checkpoints`` to say.
"""

from __future__ import annotations

import errno
import functools
import os
import pickle
import random
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.api import CheckpointException

from monarch_titan import titan, upstream
from monarch_titan.control.checkpoints import (
    MODELS,
    RankManifest,
    read_options,
    read_positions,
    read_seal,
    seal_path,
    step_folder,
    write_options,
    write_positions,
)
from monarch_titan.control.events import WriteFailed
from monarch_titan.titan.export import Export
from monarch_titan.training.context import ReplicaContext
from monarch_titan.training.tensors import on_all_ranks

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

# The key of what is ours among TorchTitan's "train_state", "optimizer", "lr_scheduler" and "dataloader".
REPLICA = "replica"


LAST_SECONDS, AGAIN_SECONDS = 3600.0, 20.0
"""How long the last checkpoint is tried, and how long between two times."""

FULL = 2**16
"""Bytes free on a disk that is full: a file system keeps a few."""


class ReplicaCheckpoints(titan.Checkpointer):
    """Saves with the peers and seals what it saved; loads what the controller chose."""

    @dataclass(kw_only=True, slots=True)
    class Config(titan.Checkpointer.Config):
        """TorchTitan's options."""

    trainer: MonarchTrainer
    """Set by the trainer, which has a context, once it is built."""
    _random: bytes | None = None
    """Of the checkpoint, until data is iterated over."""
    _iterates = False
    _saving = 0
    """Step of the newest checkpoint that was begun."""

    def join(self) -> None:
        """Load what only a member of the quorum has, after TorchTitan's own; have it saved from now on."""
        if not self.enable:
            return
        part = _Part(self.trainer)
        if self._context.load_step:
            self._load_from(step_folder(Path(self.folder), self._context.load_step), part)
        self.states[REPLICA] = part
        if (step := self._context.load_step) and step == titan.facts(self.trainer.config).steps and not self.load_only:
            self._save_model(step)  # the run that trained it may not have asked for it

    def resume_data(self) -> int:
        """Batches of our shard that were drawn before the checkpoint, where TorchTitan has put the dataloader."""
        if not self.enable or not self._context.load_step or not self.loads_data_position:
            return 0
        return read_seal(step_folder(Path(self.folder), self._context.load_step), dist.get_rank()).batches

    def _load_from(self, folder: Path, part: _Part) -> None:
        membership, seal = self.trainer.membership, read_seal(folder, 0)
        names = dcp.FileSystemReader(folder).read_metadata().state_dict_metadata
        part.expect(seal, self.loads_data_position, names)
        with torch.no_grad():
            dcp.load({REPLICA: part}, checkpoint_id=str(folder))
        self._random = part.random
        if membership is not None and self.loads_data_position:
            # A replica that dies before its next outer step goes on from here.
            membership.report_position(seal.outer_step, membership.batches.own.position())
            marks = read_positions(folder, dist.get_rank())
            for shard, positions in marks.items():
                self._context.positions.learn({shard: {**self._context.positions.of(shard), **positions}})
            membership.batches.resume(marks)

    @property
    def _context(self) -> ReplicaContext:
        assert self.trainer.context is not None
        return self.trainer.context

    @property
    def _heals(self) -> bool:
        """Whether a peer's state will replace our own."""
        return self.trainer.manager is not None and self.trainer.manager.must_heal

    def undrawn(self, data: Iterable[Any]) -> Iterable[Any]:
        """``data`` without the random number that is drawn when an iterator over it is made, but for the very first.

        The one that is made when a run goes on from a checkpoint had been there before.
        """
        return _Undrawn(data, self._iterator)

    def _iterator(self, data: Iterable[Any]) -> Iterator[Any]:
        before = random_state() if self._iterates else None
        iterator, self._iterates = iter(data), True
        if (state := self._random or before) is not None:
            set_random_state(state)
            self._random = None
        return iterator

    def _find_load_step(self, folder: str = "") -> int:
        """None: without a step that the controller chose, training begins anew, whatever lies in the folder."""
        return -1

    def _load(self, step: int = -1) -> bool:
        if self._heals:
            return False
        chosen = self._context.load_step
        if not chosen:
            return super()._load()
        folder = step_folder(Path(self.folder), chosen)
        self.trainer.changed_options.stored = read_options(folder).get("optimizer", {})
        if self._is_own(folder):
            self.exclude_from_loading = []
        return super()._load(chosen)

    def _is_own(self, folder: Path) -> bool:
        """Whether a checkpoint was written since the run was started, which is to leave out parts of the one before."""
        began = Path(self._context.dump_folder).with_name("config.toml")
        return began.exists() and seal_path(folder, 0).stat().st_mtime >= began.stat().st_mtime

    def _should_save(self, curr_step: int, last_step: bool = False) -> bool:
        membership = self.trainer.membership
        first = curr_step == 1 and self.enable_first_step_checkpoint
        if membership is None or last_step or first:
            return super()._should_save(curr_step, last_step)
        passed = curr_step // self.interval > (curr_step - membership.sync.interval) // self.interval
        return self.enable and not self.load_only and membership.committed and (passed or membership.seen.agreed.saves)

    def _save(self, curr_step: int, last_step: bool = False) -> bool:
        if not self._should_save(curr_step, last_step):
            return False
        folder = step_folder(Path(self.folder), curr_step)
        seal_path(folder, dist.get_rank()).unlink(missing_ok=True)
        seal = self._sealing(folder, curr_step)
        save = functools.partial(super()._save, curr_step, last_step)
        if not self._write(curr_step, save, folder, last=last_step):
            return False
        self._saving = curr_step
        if self.save_future is None:
            seal()
        else:
            self.save_future.add_done_callback(lambda saved: saved.exception() or seal())
        if last_step:
            self._save_model(curr_step)
        return True

    def _write(self, step: int, write: Callable[[], object], folder: Path, *, last: bool) -> bool:
        """Write what goes to a folder: once, or where it is the last of a run, until there is room. False if not."""
        patience = time.monotonic() + LAST_SECONDS
        while True:
            try:
                write()
                return True
            except CheckpointException as failure:
                if last and not on_all_ranks(time.monotonic() < patience, self.trainer.device):
                    raise OSError(f"the last checkpoint could not be written: {self._why(failure)}") from failure
                self._abandon(step, failure, folder, again=last)
                if not last:
                    return False
            with self._context.progress.waiting():
                time.sleep(AGAIN_SECONDS)

    def _save_last_step(self, curr_step: int) -> None:
        self.save_full_state(step_folder(Path(self.folder), curr_step))

    def _save_model(self, step: int) -> None:
        """Save the parameters of a checkpoint alone, in a folder of their own, where that is asked for.

        The checkpoint is whole by then: if this is interrupted, ``monarch-titan export`` can do it later.
        """
        if not self.last_save_model_only:
            return
        models = Path(self._context.dump_folder) / MODELS
        if self.last_save_in_hf:
            trainer, checkpoint = self.trainer, step_folder(Path(self.folder), step)
            export = Export.of(trainer.config, checkpoint, step_folder(models, step), tokenizer=trainer.tokenizer)
            with self._context.progress.waiting():  # however large the model is
                self._write(step, export.on_all_ranks, export.partial, last=True)
        else:
            states, self.folder = self.folder, str(models)
            try:
                save = functools.partial(super()._save_last_step, step)
                self._write(step, save, step_folder(models, step), last=True)
            finally:
                self.folder = states

    def _wait_for_saving(self) -> None:
        try:
            super()._wait_for_saving()
        except CheckpointException as failure:
            self.save_future = None
            self._abandon(self._saving, failure, step_folder(Path(self.folder), self._saving))

    def _abandon(self, step: int, failure: CheckpointException, folder: Path, *, again: bool = False) -> None:
        """Remove what could not be written; all ranks come here together."""
        if dist.get_rank() == 0:
            self._report_failed(step, self._why(failure), again=again)
            shutil.rmtree(folder, ignore_errors=True)  # it may take the place of the next

    def _report_failed(self, step: int, why: str, *, again: bool = False) -> None:
        self._context.report(WriteFailed(replica=self._context.replica, step=step, error=why, again=again))

    def _why(self, failure: CheckpointException) -> str:
        """The first rank's error, in one line. Where the disk is full, torch's own says something else."""
        if os.path.isdir(self.folder) and shutil.disk_usage(self.folder).free < FULL:
            return os.strerror(errno.ENOSPC)
        error = upstream.root_of(failure)
        if isinstance(error, OSError) and error.strerror:
            return error.strerror
        return (str(error).strip().splitlines() or [type(error).__name__])[0]

    def _sealing(self, folder: Path, step: int) -> Callable[[], None]:
        """What seals this rank's files once they are written; says what was true when they were saved."""
        membership, replicas = self.trainer.membership, self.trainer.config.monarch.shards
        rank, ranks = dist.get_rank(), dist.get_world_size()
        outer_step = membership.manager.current_step() if membership is not None else 0
        state = membership.sync.digest() if membership is not None else ""
        batches = membership.batches.own.drawn if membership is not None else 0
        positions = membership.batches.marks() if membership is not None else {}
        members = membership.manager.num_participants() if membership is not None else 1

        def seal() -> None:
            names = sorted(path.name for path in folder.glob(f"__{rank}_*")) + [".metadata"] * (rank == 0)
            names.append(write_positions(folder, rank, positions))
            if rank == 0:
                names.append(write_options(folder, self.trainer.recorded_options))
            seal = RankManifest.of(
                *(folder, names), rank=rank, ranks=ranks, replicas=replicas, outer_step=outer_step, state=state,
                batches=batches, members=members,
            )  # fmt: skip
            seal.write(folder)

        def seal_or_report() -> None:
            try:
                seal()
            except OSError as error:
                self._report_failed(step, error.strerror or str(error))

        return seal_or_report


class _Part:
    """What a replica's checkpoint holds besides TorchTitan's, as DCP takes it."""

    def __init__(self, trainer: MonarchTrainer) -> None:
        self._trainer = trainer
        self._same_ranks = self._reads_on = True
        self._callbacks = bool(trainer.config.monarch.callbacks)
        self.random: bytes | None = None
        """Of this rank, as loaded."""

    def expect(self, seal: RankManifest, reads_on: bool, names: Iterable[str]) -> None:
        """Have ``state_dict`` give what that checkpoint has, by name, and is to be loaded: not the data's place, if not
        so."""
        self._reads_on = reads_on
        # Random number generators are a rank's own: other ranks begin with fresh ones.
        self._same_ranks = seal.ranks == dist.get_world_size()
        self._callbacks = any(name.startswith(f"{REPLICA}.callbacks") for name in names)
        if self._trainer.membership is not None:
            self._trainer.membership.sync.expect(names)

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = {}
        if self._same_ranks:
            state["random"] = {f"rank_{dist.get_rank()}": random_state()}
        if self._callbacks:
            state["callbacks"] = self._trainer.callbacks.state_dict()
        if (membership := self._trainer.membership) is not None:
            state |= {"manager": membership.manager.state_dict(), "sync": membership.sync.state_dict()}
            if self._reads_on:
                state["batches"] = membership.seen.state_dict()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self._same_ranks:
            self.random = state["random"][f"rank_{dist.get_rank()}"]
        if self._callbacks:
            self._trainer.callbacks.load_state_dict(state["callbacks"])
        # A learning rate that a callback has set stays, also for later starts without callbacks.
        self._callbacks = bool(self._trainer.config.monarch.callbacks) or self._trainer.callbacks.lr_factor != 1.0
        if (membership := self._trainer.membership) is not None:
            if self._reads_on:
                membership.seen.load_state_dict(state["batches"])
            membership.manager.load_state_dict(state["manager"])
            membership.sync.load_state_dict(state["sync"])
        self._same_ranks = self._reads_on = True  # for what is saved from now on


@dataclass(frozen=True, slots=True)
class _Undrawn:
    data: Iterable[Any]
    make: Callable[[Iterable[Any]], Iterator[Any]]

    def __iter__(self) -> Iterator[Any]:
        return self.make(self.data)


def random_state() -> bytes:
    """The state of every random number generator of this process."""
    state = {"torch": torch.get_rng_state(), "python": random.getstate(), "numpy": numpy.random.get_state()}
    if (accelerator := upstream.accelerator()) is not None:
        state["device"] = torch.get_device_module(accelerator).get_rng_state()
    return pickle.dumps(state)


def set_random_state(saved: bytes) -> None:
    """Have all of them go on from there."""
    state = pickle.loads(saved)
    torch.set_rng_state(state["torch"])
    random.setstate(state["python"])
    numpy.random.set_state(state["numpy"])
    if (accelerator := upstream.accelerator()) is not None and "device" in state:
        torch.get_device_module(accelerator).set_rng_state(state["device"])
