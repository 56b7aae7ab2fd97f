"""Checkpoints of a replica, from which a killed run resumes bit for bit.

They hold TorchTitan's state, and its checkpointer loads them. This module adds the parts with
``StateScope.CHECKPOINT``, such as the global parameters, the outer optimizer and the random number generators. It also
decides when to save: at the first committed outer step at or after a multiple of ``checkpoint.interval``. All replicas
save at that step, so their folders together hold the whole run.

The last step always saves the full state, so that the run can be extended. The model-only checkpoint that TorchTitan
would save instead (``checkpoint.last_save_model_only``) goes to a separate folder, ``model``.

A checkpoint that cannot be written, for example on a full disk, is reported and skipped so that training continues.
Only the final checkpoint is retried, for up to an hour.

``background.py`` writes them. ``resume.run`` decides which step the run resumes from.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.api import CheckpointException

from monarch_titan.checkpoints.folder.history import HistoryUnreadable, RunHistory
from monarch_titan.checkpoints.folder.retention import keep_before_spikes, newest_until, retire
from monarch_titan.checkpoints.folder.run_record import RunRecord
from monarch_titan.checkpoints.folder.step_files import DATA_LAYOUT, read_manifest, read_options, step_folder
from monarch_titan.control.events import ExportRefused, WriteFailed
from monarch_titan.installation.stock import users_methods
from monarch_titan.options.given import is_within
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.progress import TimeCategory, TrainingPhase
from monarch_titan.rank.randomness import RANDOM
from monarch_titan.rank.state_parts import StateScope, StateTable
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.rank.tensors import on_all_ranks
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import sync_paths
from monarch_titan.runtime.timeouts import FINAL_SAVE_SECONDS
from monarch_titan.stored.config import read_config
from monarch_titan.stored.step import config_of
from monarch_titan.titan import bases, installed
from monarch_titan.titan.compat import forget_model_state, full_state, save_model
from monarch_titan.titan.configuration import stored_options
from monarch_titan.titan.contract import Exporter
from monarch_titan.titan.model.routing import record_routing
from monarch_titan.titan.saving.checkpoint_reader import load_alone
from monarch_titan.titan.stepping.optimizers import ChangedOptions, allocating_state
from monarch_titan.titan.text.local_text import data_layout
from monarch_titan.training.callback_runner import CALLBACKS, SHARDS
from monarch_titan.training.saving.background import BackgroundSaves, CheckpointContents, failure_reason
from monarch_titan.training.saving.final_model import save_once
from monarch_titan.training.saving.rank_files import discard
from monarch_titan.training.saving.rank_layout import ONE_RANK, RankLayout
from monarch_titan.training.saving.rank_values import DATALOADER, RankValues
from monarch_titan.training.saving.save import REPLICA, CapturedState, TensorAccess
from monarch_titan.training.saving.verification import verify_checkpoint

logger = logging.getLogger(__name__)

SHARDED = ("model", "optimizer", "lr_scheduler")
"""The ``states`` in which a key means the same on all ranks. TorchTitan loads these, and ``RankValues`` the others."""

OUTLIER = "its state was damaged after the outer step"

LATE_LOAD = "cannot go back once training has begun: end the run, and start it again with checkpoint.load_step"

early_loads: ContextVar[Callable[[ReplicaCheckpoints], None]] = ContextVar("early_loads")
"""Attaches a checkpointer to its replica, if a trainer's constructor calls its ``load``."""

RETRY_SECONDS = 20.0
"""Pause between two attempts to write the final checkpoint."""


class ReplicaCheckpoints(bases.Checkpointer):
    """A checkpointer that saves in step with the peers, writes manifests, and loads the step the controller chose.

    A user's class may derive from it, and use any attribute name. So the private names here start with two underscores.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(bases.Checkpointer.Config):
        """TorchTitan's options."""

    __saves: BackgroundSaves | None = None
    __reader: Any = None
    """Keeps the metadata of the loaded step until ``join_loop``."""
    __loaded: bool | None = None
    """The result of loading, once that is done."""
    __is_attached = False
    __is_load_skipped = False
    __on_late_load: Callable[[], None] | None = None
    __has_stepped = False
    __save_is_due = False
    """Whether a step has ended since the last call of ``save``."""
    __last_saved = 0
    """The step that was saved as the last one."""
    __started = 0
    """The step of the newest save in the background, which may not be complete."""
    __may_be_missing = frozenset[str]()
    __restored = frozenset[str]()
    __loads_positions = False
    """Whether the data resumes at the positions of a checkpoint."""

    def attach_to_replica(
        self,
        context: ReplicaContext,
        clock: StepClock,
        changed_options: ChangedOptions | None,
        layout: RankLayout = ONE_RANK,
        *,
        reports: bool = True,
        check_weights: Callable[[str], None] = lambda folder: None,
        refuse: Callable[[str, str], None] = lambda method, text: None,
        request_save: Callable[[], None] = lambda: None,
    ) -> None:
        """Give the checkpointer the objects that it needs to load TorchTitan's state.

        They cannot be arguments of the constructor, because TorchTitan calls that with only its own arguments.

        Args:
            changed_options: None within a trainer's constructor, which loads no optimizer.
            check_weights: all ranks call it with a folder of torch's format that they are about to load.
            refuse: ends the run because of a user's method.
        """
        self.__context = context
        self.__clock = clock
        self.__changed_options = changed_options
        self.__layout = layout
        self.__reports = reports
        self.__check_weights = check_weights
        self.__is_attached = True
        self.__refuse = refuse
        self.__request_save = request_save

    def join_loop(self, table: StateTable, saved: CheckpointContents, exporter: Exporter) -> None:
        """Load our parts of the state after TorchTitan has loaded its own, and include them in later checkpoints."""
        self.__saved = saved
        self.__limits: dict[int, int] = {}
        self.__sync = saved.sync
        self.__exporter = exporter
        if not self.enable:
            return
        if step := self.__context.sources.load_step:
            self.__load_parts(step_folder(Path(self.folder), step), table)
        self.__reader = None
        self.states[REPLICA] = _Parts(table)
        self.__saves = BackgroundSaves(self.__context, saved, self.__retire, self.__capture)
        if step and step == self.__clock.last_step and not self.load_only:
            self.__save_model(step)  # the run that trained this step may not have saved the model
        forget_model_state(self)

    def resume_data(self) -> int:
        """Return the number of batches of our shard before the dataloader position that TorchTitan has restored."""
        if not self.enable or not (step := self.__context.sources.load_step) or not self.loads_data_position:
            return 0
        return read_manifest(step_folder(Path(self.folder), step), dist.get_rank()).batches

    def __load_parts(self, folder: Path, table: StateTable) -> None:
        reader = self.__reader or installed.checkpoint_reader(folder, self.__saved.model_parts)
        stored = reader.read_metadata().state_dict_metadata
        keys = [key.removeprefix(f"{REPLICA}.") for key in stored if key.startswith(f"{REPLICA}.")]
        state = table.template(keys, with_data_position=self.__loads_positions)
        manifest = read_manifest(folder, 0)
        if manifest.replica not in (None, self.__context.replica):
            state.pop(RANDOM, None)  # its writer may draw these numbers too
        with torch.no_grad():
            dcp.load({REPLICA: state}, storage_reader=reader, planner=self.__planner(folder))
            table.load(StateScope.CHECKPOINT, state)
        if manifest.within_window and not self.__has_own_batches(folder):
            self.__sync.restart_from_globals()  # the window's batches are read again
        # The record's added steps move the last step. That must come before data that has ended sets it.
        is_own = manifest.start == self.__context.start
        self.__saved.recorder.note_loaded(RunRecord.of(read_options(folder)) if is_own else None)
        if self.__loads_positions:
            self.__saved.data.give_back(self.__context.sources.heirs)
            if not self.__has_own_batches(folder):
                self.__saved.data.take_over_checkpoint(within_window=manifest.within_window)
            self.__saved.data.resume(folder, manifest.outer_step, within_window=manifest.within_window)

    def __has_own_batches(self, folder: Path) -> bool:
        """Return whether this replica wrote a checkpoint, and the data has not been resharded since."""
        return read_manifest(folder, 0).replica in (None, self.__context.replica) and self.__has_same_layout(folder)

    def __has_same_layout(self, folder: Path) -> bool:
        return read_options(folder).get(DATA_LAYOUT, 0) == data_layout(self.states.get(DATALOADER))

    def load_late_states(self, names: list[str]) -> None:
        """Load entries of ``states`` that were added after the checkpoint was loaded, if it has them."""
        if not (step := self.__context.sources.load_step):
            return
        folder = step_folder(Path(self.folder), step)
        reader = installed.checkpoint_reader(folder, self.__saved.model_parts)
        self.allow_missing(names)
        self.__load_by_rank(names, folder, reader)

    def allow_missing(self, names: Iterable[str]) -> None:
        """Let entries of ``states`` keep their values if the checkpoint lacks them, as when a callback is new."""
        self.__may_be_missing = self.__may_be_missing.union(names)

    def __load_by_rank(self, names: list[str], folder: Path, reader: dcp.StorageReader) -> None:
        keys = reader.read_metadata().state_dict_metadata
        missing = [name for name in self.__may_be_missing if not any(is_within(key, name) for key in keys)]
        state = {name: self.states[name] for name in names if name not in (*self.exclude_from_loading, *missing)}
        with torch.no_grad():  # each rank alone, because only some may have such an entry
            load_alone(state, reader, self.__planner(folder))
        self.states.update(state)
        self.__restored = self.__restored.union(state)

    def restored_states(self) -> frozenset[str]:
        """Return the entries of ``states`` that were loaded, besides the model, the optimizer and the schedule."""
        return self.__restored

    def __planner(self, folder: Path) -> RankValues:
        saved = RankLayout.recorded(read_options(folder))
        return RankValues(dist.get_rank(), self.__layout, saved, self.exclude_from_loading)

    @staticmethod
    def _validate_hf_export(*_: Any, **__: Any) -> None:
        """Accept frozen parameters. TorchTitan 0.5's export would drop LoRA's adapters, but a replica's merges them."""

    def _find_load_step(self, folder: str = "", max_step: int | None = None) -> int:
        """Ignore the folder's contents: unless the controller chose a step, training starts from scratch."""
        return -1

    def load_if_skipped(self) -> None:
        """Load a state that has a step, unless the trainer's loop has loaded.

        Initial weights alone wait for its call of ``load``, because it may have its own way to get them.
        """
        self.__is_load_skipped = self.__loaded is None
        if self.__is_load_skipped and (self.__context.sources.load_step or not self.initial_load_model_only):
            self.__loaded = self.__load_chosen()

    def awaits_load(self) -> bool:
        """Return whether training has begun before the trainer's loop has called ``load``."""
        return self.__is_load_skipped

    def expect_late_load(self, action: Callable[[], None]) -> None:
        """Answer the next ``load`` with an action, if it comes before the first step."""
        self.__on_late_load = action

    def load_initial_weights(self) -> bool:
        """Load what ``load_if_skipped`` has left, and return whether there was anything."""
        if self.__loaded is not None:
            return False
        self.__loaded = self.__load_chosen()
        forget_model_state(self)
        return self.__loaded

    def _load(self, step: int = -1) -> bool:
        if (attach := early_loads.get(None)) is not None:  # a plain trainer's constructor runs inside ours
            attach(self)
            return self.__load_early()
        if not self.__is_attached:
            return super()._load()
        if (action := self.__on_late_load) is not None:
            self.__on_late_load = None
            action()
        elif self.__has_stepped:  # the state is that of the peers by now
            self.__refuse("checkpointer.load", LATE_LOAD)
        elif self.__saves is None:
            self.__loaded = self.__load_chosen()
        return bool(self.__loaded)

    def __load_early(self) -> bool:
        """Give a constructor the weights, the step and its own state. The loop loads them again, with the rest."""
        states = self.states
        if self.__context.sources.load_step:
            self.states = {name: each for name, each in states.items() if name not in (*SHARDED[1:], DATALOADER)}
        excluded = self.exclude_from_loading
        self.exclude_from_loading = [name for name in excluded if name.partition(".")[0] in self.states]
        try:
            return self.__load_chosen()
        finally:
            self.states = states
            self.exclude_from_loading = excluded

    def __load_chosen(self) -> bool:
        if self.__context.sources.saved is None:
            return False
        chosen = self.__context.sources.load_step
        if not chosen:
            if self.initial_load_path and not self.initial_load_in_hf:
                self.__check_weights(self.initial_load_path)
            return super()._load()
        folder = step_folder(Path(self.folder), chosen)
        verify_checkpoint(folder, self.__context.progress)
        self.__check_weights(str(folder))
        if self.__changed_options is not None:
            self.__changed_options.stored = read_options(folder).get("optimizer", {})
        # exclude_from_loading applies to the checkpoint that this start resumed from, not to those that it wrote.
        if read_manifest(folder, 0).start == self.__context.start:
            self.exclude_from_loading = []
        self.__loads_positions = self.loads_data_position and self.__has_same_layout(folder)
        if DATALOADER in self.states and not self.__has_own_batches(folder):
            self.exclude_from_loading = [*self.exclude_from_loading, DATALOADER]
        states = self.states
        excluded = self.exclude_from_loading
        by_rank = [name for name in states if name not in (*SHARDED, *excluded)]
        self.exclude_from_loading = [name for name in excluded if name.partition(".")[0] not in by_rank]
        self.states = {name: each for name, each in states.items() if name not in by_rank}
        self.__reader = installed.checkpoint_reader(folder, states["model"].model)
        try:
            with allocating_state(getattr(states.get("optimizer"), "optimizers", ()), _has_state(self.__reader)):
                loaded = super()._load(chosen)
        finally:
            self.states = states
            self.exclude_from_loading = excluded
        if DATALOADER in by_rank and self.load_older_position(self.__reader):
            by_rank.remove(DATALOADER)
        self.__load_by_rank(by_rank, folder, self.__reader)
        return loaded

    def _should_save(self, curr_step: int, last_step: bool = False) -> bool:
        if self.__saves is None:
            return super()._should_save(curr_step, last_step)
        is_due = self.__is_due(curr_step, last_step)
        if is_due and self.__clock.at_former_end and not last_step:
            self.__request_save()
            return False
        return is_due

    def __is_due(self, step: int, is_last: bool) -> bool:
        clock = self.__clock
        first = step == 1 and self.enable_first_step_checkpoint and not clock.went_back
        requested = step == clock.save_step
        if is_last or first or not self.__sync.has_peers:
            return super()._should_save(step, is_last or requested)
        passed = step // self.interval > (step - self.__sync.interval) // self.interval and not clock.went_back
        return self.enable and not self.load_only and clock.committed and (passed or requested)

    def _save(self, curr_step: int, last_step: bool = False) -> bool:
        """Start a save in the background. Only the last one is complete when this returns."""
        if self.__saves is None:  # TorchTitan's seed checkpoint, from before the loop
            return super()._save(curr_step, last_step)
        # A user's loop may compare the step with the ``training.steps`` that it read before a failure moved the end.
        last_step = last_step and not (self.__clock.is_in_added_steps and self.__save_is_due)
        last_step = last_step or (self.__clock.interrupted and self.__clock.at_end)  # which a plain trainer cannot see
        if curr_step != self.__clock.step or (self.__clock.at_end and not last_step):  # a user's loop has its own count
            return False
        is_repeated = not self.__save_is_due and self.__last_saved == curr_step
        self.__save_is_due = False
        if is_repeated or not self._should_save(curr_step, last_step):
            return False
        self.__last_saved = curr_step if last_step else 0
        with self.__context.progress.spending(TimeCategory.SAVING):
            folder = self.__saves.free_folder(step_folder(Path(self.folder), curr_step))
            if last_step:
                self.__sync.before_last_save()
                self.__write_last(curr_step, functools.partial(self.__saves.write_now, curr_step, folder), folder)
                self.__save_model(curr_step)
            elif on_all_ranks(self.__sync.is_healthy(), self.__saved.device):
                self.__started = curr_step
                self.__saves.start(curr_step, folder)
                forget_model_state(self)
            elif dist.get_rank() == 0:
                self.__context.report(WriteFailed(replica=self.__context.replica, step=curr_step, error=OUTLIER))
            if self.async_mode == "disabled" and {"save", "_save"} & users_methods(type(self)).keys():
                self.__saves.wait()  # the user's method may read the files
        return True

    def expect_save(self) -> None:
        """Note the end of a step, after which TorchTitan's loop calls ``save``."""
        self.__has_stepped = self.__save_is_due = True
        self.__on_late_load = None

    def save_if_skipped(self) -> None:
        """Save the step if that is due, and a user's loop or checkpointer has not asked."""
        if self.__save_is_due and self.__saves is not None:
            with torch.no_grad():
                ReplicaCheckpoints._save(self, self.__clock.step, self.__clock.at_end)

    def save_last_if_missing(self) -> None:
        """Save the step at which training has ended, unless this process has saved or loaded its checkpoint.

        A loop saves only after a step. But a replica that has restarted from its copy may end before it finishes one.
        """
        step = self.__clock.step
        is_saved = step in (0, self.__last_saved, self.__context.sources.load_step)
        if self.__saves is not None and not is_saved and not self.__sync.needs_peer_state:
            with torch.no_grad():
                ReplicaCheckpoints._save(self, step, last_step=True)

    def __capture(self, tensors: TensorAccess) -> CapturedState:
        names = self.states.keys() - {*SHARDED, REPLICA}

        def by_rank(path: tuple[Any, ...]) -> bool:
            return path[0] in names or path[:2] in ((REPLICA, CALLBACKS), (REPLICA, SHARDS))

        return CapturedState(full_state(self), tensors, by_rank, reports=self.__reports)

    def maybe_wait_for_saving(self, seconds: float | None = None) -> None:
        """Wait until the checkpoint that is being written is complete or given up, or for at most ``seconds``."""
        if self.__saves is not None:
            self.__saves.wait(seconds)

    def last_saved_until(self, step: int) -> int | None:
        """Return the newest step up to ``step`` that this replica has saved, or is saving."""
        if self.__saves is None:
            return None
        return self.__started if 0 < self.__started <= step else newest_until(Path(self.folder), step)

    def __retire(self, saved: int) -> None:
        """Delete old checkpoints, but only those that the run has written.

        TorchTitan's purge would also delete a user's duplicates of checkpoints, and count damaged checkpoints as kept.
        """
        if self.keep_latest_k <= 0:
            return
        try:
            with shared_files.without_retries():
                keep_before_spikes(Path(self.folder), self.__sync.steps_before_spikes())
                old = retire(Path(self.folder), saved, self.keep_latest_k, self.__limit_of, self.__history())
        except OSError as error:
            logger.warning("no checkpoint is deleted until the next save, because %s", error)
            return
        for folder in old:
            self.purge_queue.put(str(folder))

    def __history(self) -> RunHistory:
        with contextlib.suppress(HistoryUnreadable):  # the limits in the steps still hold
            return self.__context.run_folder.history()
        return RunHistory()

    def __limit_of(self, step: int) -> int:
        """Return the ``keep_latest_k`` that a step was saved with, or 0 if it is exempt."""
        if self.keeps(step):
            return 0
        if step not in self.__limits:
            stored = read_config(config_of(step_folder(Path(self.folder), step), self.__context.run_folder))
            self.__limits[step] = stored_options.keep_latest_k(stored, self.keep_latest_k)
        return self.__limits[step]

    def __write_last(self, step: int, write: Callable[[], object], folder: Path) -> None:
        """Call ``write`` until it succeeds. Raises OSError at the deadline."""
        deadline = time.monotonic() + FINAL_SAVE_SECONDS
        while True:
            try:
                write()
                return
            except CheckpointException as failure:
                reason = failure_reason(failure, folder)
                if not on_all_ranks(time.monotonic() < deadline, self.__saved.device):
                    raise OSError(f"the last checkpoint could not be written: {reason}") from failure
            if dist.get_rank() == 0:
                self.__context.report(WriteFailed(replica=self.__context.replica, step=step, error=reason, again=True))
                discard(folder)  # free the space for the next try
            with self.__context.progress.waiting():
                time.sleep(RETRY_SECONDS)

    def __save_model(self, step: int) -> None:
        """Save the parameters alone to a separate folder, if configured.

        The checkpoint is already complete, so ``monarch-titan export`` can finish the job after an interruption.
        """
        if not self.last_save_model_only or self.__sync.has_local_steps:
            return
        context = self.__context
        folder = context.run_folder.model(context.replica, step)
        write = functools.partial(self.__write_model, step, folder)
        with context.progress.waiting():  # no time limit: the model may be large
            if not self.__sync.has_peers or self.__saved.monarch.data_shards == 1:
                write()
            else:
                save_once(folder, context, context.signed(f"model {self.__sync.checksum()}"), write)

    def __write_model(self, step: int, folder: Path) -> None:
        if self.last_save_in_hf and self.__export(step, folder):
            return
        checkpoint_folder = self.folder
        in_hf = self.last_save_in_hf
        self.folder = str(folder.parent)
        self.last_save_in_hf = False
        try:
            with self.__context.progress.waiting(TrainingPhase.PAUSE):
                self.__write_last(step, functools.partial(save_model, self, step), folder)
                if dist.get_rank() == 0:
                    record_routing(step_folder(Path(checkpoint_folder), step), folder)
                    sync_paths(folder, *folder.parents[:2])  # torch has synchronised the files, and not their names
        finally:
            self.folder = checkpoint_folder
            self.last_save_in_hf = in_hf

    def __export(self, step: int, folder: Path) -> bool:
        """Export the model for ``transformers``. Returns False, after a report, if it would be another model."""
        export = self.__exporter(step_folder(Path(self.folder), step), folder)
        if not (obstacle := export.obstacle()):
            self.__write_last(step, export.on_all_ranks, export.partial)
            return True
        if dist.get_rank() == 0:
            self.__context.report(ExportRefused(replica=self.__context.replica, step=step, reason=obstacle))
        return False


def _has_state(reader: dcp.StorageReader) -> Callable[[str], bool]:
    """Return the test of whether to load a parameter's optimizer state. It has none if it was frozen in all steps."""
    paths = (key.split(".") for key in reader.read_metadata().state_dict_metadata if key.startswith("optimizer."))
    owners = {".".join(path[:end]) for path in paths for end in range(len(path))}
    return lambda name: f"optimizer.state.{name}" in owners or f"optimizer.param_groups.{name}" not in owners


@dataclass(frozen=True, slots=True)
class _Parts:
    """Our parts of the state, as one of the checkpointer's ``states``."""

    table: StateTable

    def state_dict(self) -> dict[str, Any]:
        return self.table.save(StateScope.CHECKPOINT)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.table.load(StateScope.CHECKPOINT, state)
