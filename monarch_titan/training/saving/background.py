"""Writes a replica's checkpoints from a snapshot while training continues, one at a time.

If the host has no room for a snapshot, and at the last step, training waits and the tensors are written as they are.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import pickle
import shutil
import time
import traceback
from collections.abc import Callable, Collection, Hashable
from concurrent.futures import Future, wait
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.api import CheckpointException

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.replacement import is_successor, replace_original, successor_of
from monarch_titan.checkpoints.folder.step_files import RankManifest, manifest_path
from monarch_titan.control.events import CheckpointSaved, WriteFailed
from monarch_titan.control.trainer_reports import SaveStarted
from monarch_titan.diloco.outer_state import RESIDUAL
from monarch_titan.diloco.stored_state import SYNC
from monarch_titan.errors import reason_of
from monarch_titan.options.sections import DAY, Monarch
from monarch_titan.quorum.replica_sync import ReplicaSync
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.progress import TrainingPhase
from monarch_titan.rank.tensors import from_rank_0, local
from monarch_titan.runtime import shared_files, tasks
from monarch_titan.snapshots.serialization import Snapshot, identity, is_plain
from monarch_titan.snapshots.store_client import WrittenSnapshot
from monarch_titan.titan.text.local_text import tokens_by_reader
from monarch_titan.training.batches.replica_data import ReplicaData
from monarch_titan.training.recovery.in_memory_checkpoints import InMemoryCheckpoints
from monarch_titan.training.saving import save
from monarch_titan.training.saving.manifest_writer import CapturedValues, ManifestWriter
from monarch_titan.training.saving.rank_files import SaveActivity, SavingPeer, SharedFiles, discard
from monarch_titan.training.saving.recorder import RunRecorder
from monarch_titan.training.saving.save import REPLICA, CapturedState, TensorAccess, TensorSharing

MIN_FREE_BYTES = 2**16
"""A disk with fewer free bytes counts as full. File systems rarely report exactly zero."""

POLL_SECONDS = 0.5


@dataclass(frozen=True, kw_only=True, slots=True)
class CheckpointContents:
    """The objects whose state a checkpoint has, or describes in its manifest."""

    sync: ReplicaSync
    data: ReplicaData
    copies: InMemoryCheckpoints
    model_parts: list[torch.nn.Module]
    device: torch.device
    monarch: Monarch
    options: dict[str, Any]
    """The run's options, as checkpoints record them."""
    recorder: RunRecorder


class BackgroundSaves:
    """The saves of one rank. All ranks of the replica call ``start`` and ``write_now`` together.

    Args:
        retire: called on rank 0 after each complete checkpoint, with its step.
        capture: captures the present state for a save.
    """

    def __init__(
        self,
        context: ReplicaContext,
        saved: CheckpointContents,
        retire: Callable[[int], None],
        capture: Callable[[TensorAccess], CapturedState],
    ) -> None:
        self._context = context
        self._saved = saved
        self._retire = retire
        self._capture_state = capture
        self._sync = saved.sync
        self._copies = saved.copies
        self._manifest_writer = ManifestWriter(context.run_folder.path, saved.options, context.positions, context.rank)
        self._running: Future[CheckpointException | None] | None = None
        self._activity = SaveActivity()
        self._paused = 0.0
        """Seconds for which training has waited for the running save, before ``_paused_since``."""
        self._paused_since: float | None = None

    def free_folder(self, folder: Path) -> Path:
        """Return the folder to save a step to, once the save before has ended. It is never a complete checkpoint.

        A step is saved again if its state has changed without an inner step, as in an outer step after a resume.
        """
        self.wait()
        return from_rank_0(lambda: folder if _has_manifest(folder) is False else successor_of(folder))

    def start(self, step: int, folder: Path) -> None:
        """Start to save, after the save before has ended. A failure is reported, and its files are removed."""
        self.wait()
        self._paused = 0.0
        self._paused_since = time.monotonic()
        staged = self._copies.for_checkpoint()
        write = self._prepare(step, folder, staged, last=False)

        def write_or_report() -> None:
            failure = write()
            if staged is not None and staged[1].exception() is None:
                self._copies.release(staged[1].result())
            if failure is not None and dist.get_rank() == 0:
                with self._activity.on_disk():
                    reason = failure_reason(failure, folder)
                    discard(folder)  # free the space for the next checkpoint
                self._context.report(WriteFailed(replica=self._context.replica, step=step, error=reason))

        if self._context.rank == 0:
            self._context.report(SaveStarted(**self._context.ids(), step=step))
        self._running = tasks.start(write_or_report, "checkpoint")
        self._end_pause()
        if staged is None:
            self.wait()

    def write_now(self, step: int, folder: Path) -> None:
        """Save the last step. Raises CheckpointException on all ranks."""
        self.wait()
        self._paused = 0.0
        self._paused_since = time.monotonic()
        running = self._running = tasks.start(self._prepare(step, folder, None, last=True), "checkpoint")
        self.wait()
        if (failure := running.result()) is not None:
            raise failure

    def wait(self, seconds: float | None = None) -> None:
        """Wait for the running save. The wait counts as a hang only while this rank's disk writes make no progress."""
        if (running := self._running) is None:
            return
        self._paused_since = self._paused_since or time.monotonic()
        deadline = time.monotonic() + (seconds or float("inf"))
        activity = self._activity

        def waits() -> bool:
            return not wait([running], POLL_SECONDS).done and time.monotonic() < deadline

        while not running.done() and time.monotonic() < deadline:
            with self._context.progress.waiting(TrainingPhase.PAUSE):
                written = activity.bytes
                while waits() and activity.uses_disk and activity.bytes == written:
                    pass
        self._end_pause()
        if seconds is None:
            self._running = None
            running.result()

    def _end_pause(self) -> None:
        self._paused = self._paused_seconds()
        self._paused_since = None

    def _paused_seconds(self) -> float:
        return self._paused + (0.0 if (since := self._paused_since) is None else time.monotonic() - since)

    def _shares(self, folder: Path, activity: SaveActivity) -> SharedFiles:
        """Return this rank's shares among the members of the last quorum."""
        context = self._context
        quorum, members = self._sync.savers()
        if not members or is_successor(folder):
            members = {context.replica: context.attempt}

        def saver(replica: int, attempt: int) -> SavingPeer:
            step_dir = context.folder_of(replica, folder)
            return SavingPeer(
                folder=step_dir,
                is_done=lambda: context.members.has_ended(replica, attempt) or bool(_has_manifest(step_dir)),
            )

        return SharedFiles(
            savers=[saver(replica, attempt) for replica, attempt in members.items()],
            own=list(members).index(context.replica),
            rank=dist.get_rank(),
            occasion=quorum and context.signed(quorum),
            activity=activity,
            longest_wait=self._saved.monarch.recovery.stall_timeout_seconds / 2,
        )

    @functools.cached_property
    def _group(self) -> Any:
        """The ranks' group for saves. A rank whose disk hangs is found by its own heartbeats."""
        return dist.new_group(backend="gloo", timeout=timedelta(seconds=DAY))

    def _prepare(
        self, step: int, folder: Path, staged: tuple[Snapshot, Future[WrittenSnapshot]] | None, *, last: bool
    ) -> Callable[[], CheckpointException | None]:
        """Capture the state, and return the function that writes it.

        If the write fails, that function returns the exception on all ranks instead of raising it.
        """
        began = self._paused_since or 0.0
        activity = SaveActivity()
        group = self._group
        equal = self._sync.equal_tensors() if staged is None else staged[0].equal
        reader = _live if staged is None else functools.partial(_staged, *staged)
        captured = self._capture_state(
            TensorAccess(sharing=self._sharing(equal, last=last), equal=equal, reader=reader)
        )
        shares = self._shares(folder, activity)
        rest = self._capture(last=last)
        data = self._saved.data
        offered = pickle.dumps(data.loader_states_for_peers())
        record_of = self._saved.recorder.capture(last=last)
        tokens = tokens_by_reader(data.lone_position())
        self._activity = activity
        device = self._saved.device

        def write() -> CheckpointException | None:
            if device.type != "cpu":
                torch.accelerator.set_device_index(device.index)
            try:
                files = save.write(captured, folder, shares, offered, group)
            except CheckpointException as failure:
                return failure

            def collect() -> None:
                for position in self._manifest_writer.collect(rest, shares.offered_positions()):
                    tokens.update(tokens_by_reader(position) if data.reads_local_text else {})

            stages = [collect, lambda: self._manifest_writer.write(folder, rest, files, record_of(tokens))]
            if is_successor(folder):
                stages.append(lambda: replace_original(folder) if dist.get_rank() == 0 else None)
            outcomes: list[Any] = [None] * dist.get_world_size()
            for stage in stages:
                outcome = _error_of(stage, activity), activity.bytes, tokens if stage is collect else {}
                dist.all_gather_object(outcomes, outcome, group)
                errors = {rank: (each[0], traceback.StackSummary()) for rank, each in enumerate(outcomes) if each[0]}
                if errors:
                    return CheckpointException("seal", errors)  # type: ignore[arg-type]
                for _, _, of_rank in outcomes:
                    tokens.update(of_rank)
            if dist.get_rank() == 0:
                with activity.on_disk():
                    self._retire(step)
                event = CheckpointSaved(
                    replica=self._context.replica,
                    step=step,
                    outer_step=rest.manifest.outer_step,
                    members=rest.manifest.members,
                    bytes=sum(size for _, size, _ in outcomes),
                    seconds=round(time.monotonic() - began, 4),
                    paused_seconds=round(self._paused_seconds(), 4),
                )
                self._context.report(event)
            return None

        return write

    def _sharing(
        self, equal: Collection[Hashable], *, last: bool
    ) -> Callable[[tuple[Any, ...], torch.Tensor], TensorSharing]:
        """Return the function that tells which tensors the replicas have in common."""
        if not self._sync.has_peers:
            return lambda *_: TensorSharing.OWN
        buffers = {identity(local(buffer)) for model in self._saved.model_parts for buffer in model.buffers()}
        equal_models = self._sync.peers_have_same_model(last=last)
        equal_optimizers = self._sync.averages_gradients
        once = TensorSharing.OWN if self._saved.monarch.save_inner_optimizer == "each" else TensorSharing.ANY

        def sharing(path: tuple[Any, ...], tensor: torch.Tensor) -> TensorSharing:
            if len(path) == 1:  # TorchTitan nests all but the model
                common = identity(tensor) in equal or (equal_models and identity(tensor) not in buffers)
                return TensorSharing.EQUAL if common else TensorSharing.OWN
            if path[:2] == (REPLICA, SYNC):
                return TensorSharing.OWN if path[2].startswith(RESIDUAL) else TensorSharing.EQUAL
            if equal_optimizers and path[0] in ("optimizer", "ema"):
                return TensorSharing.EQUAL
            return once if path[0] == "optimizer" else TensorSharing.OWN

        return sharing

    def _capture(self, *, last: bool) -> CapturedValues:
        saved = self._saved
        sync = self._sync
        manifest = RankManifest(
            replica=self._context.replica,
            start=self._context.start,
            rank=dist.get_rank(),
            ranks=dist.get_world_size(),
            replicas=saved.monarch.data_shards,
            outer_step=sync.outer_step,
            state=sync.checksum(),
            batches=saved.data.drawn,
            members=sync.participants(),
            within_window=last and sync.has_local_steps,
        )
        return CapturedValues(
            manifest=manifest,
            loader_states=pickle.dumps(saved.data.loader_states()),
            committed=saved.data.committed_batches,
        )


def _live(tensor: torch.Tensor) -> Callable[[], torch.Tensor]:
    """Read a tensor that does not change during the save. ``torch.save`` would write the whole storage of a view."""
    whole = is_plain(tensor) and tensor.is_cpu and tensor.untyped_storage().nbytes() == tensor.nbytes
    return lambda: tensor if whole else tensor.detach().to("cpu", copy=True)


def _staged(snapshot: Snapshot, written: Future[WrittenSnapshot], tensor: torch.Tensor) -> Callable[[], torch.Tensor]:
    """Read a tensor from the snapshot. A tensor that the snapshot lacks (only checkpoints have it) is copied now."""
    if (index := snapshot.index(tensor)) is None:
        copy = tensor.detach().to("cpu", copy=True)
        return lambda: copy
    dtype = tensor.dtype
    shape = tensor.shape
    return lambda: written.result().memory.tensor(written.result().blocks[index]).view(dtype).view(shape)


@shared_files.without_retries()
def _has_manifest(step_dir: Path) -> bool | None:
    """Return whether a step's folder has a manifest, or None if the disk does not tell. Training must not wait here."""
    with contextlib.suppress(OSError):
        return shared_files.exists(manifest_path(step_dir, 0))
    return None


def _error_of(write: Callable[[], None], activity: SaveActivity) -> OSError | None:
    try:
        with activity.on_disk():
            write()
    except OSError as error:
        return error
    return None


def failure_reason(failure: CheckpointException, folder: Path) -> str:
    """Return the first failed rank's error in one line. Torch's message for a full disk is misleading."""
    existing = next(each for each in (folder, *folder.parents) if each.is_dir())
    if shutil.disk_usage(existing).free < MIN_FREE_BYTES:
        return os.strerror(errno.ENOSPC)
    error = upstream.root_cause(failure)
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return reason_of(error)
