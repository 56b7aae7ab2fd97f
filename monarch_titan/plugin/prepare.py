"""Turns a configuration into a ``RunPlan``: defaults, checks, data, downloads, the checkpoint and observers.

``start_check.py`` checks the job. The optional parts of the package reach ``run.py`` only through the plan.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
from collections.abc import Awaitable, Callable, Generator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from monarch_titan import upstream
from monarch_titan.checkpoints.folder import users_files
from monarch_titan.checkpoints.folder.replacement import finish_replacements
from monarch_titan.checkpoints.folder.resume_choice import NEW_RUN, ResumePoint
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import CONFIG
from monarch_titan.config.checks import check_dump_folder
from monarch_titan.config.copies import return_own_state
from monarch_titan.config.option_warnings import notes
from monarch_titan.config.resolve import with_checkpoints
from monarch_titan.config.vocabulary import require_same_vocabulary
from monarch_titan.control.events import Event, RunStarted
from monarch_titan.control.folder import requests
from monarch_titan.control.folder.event_backlog import merge_backlogs
from monarch_titan.control.folder.last_failure import LastFailure
from monarch_titan.control.signals import terminable
from monarch_titan.errors import ConfigError
from monarch_titan.estimate.job_fit import gpu_warnings
from monarch_titan.host.forkserver_early import discard_server
from monarch_titan.host.host_check import FLOAT8_COMM, FLOAT8_EXPERTS
from monarch_titan.installation import versions
from monarch_titan.launch.agents.leases import SessionLease, end_previous_run, keeping_hosts
from monarch_titan.launch.agents.session import monarch_timeouts
from monarch_titan.launch.gpu_variables import set_gpu_environment
from monarch_titan.launch.local import on_chosen_devices
from monarch_titan.launch.schedulers import own_job
from monarch_titan.monitor.observers import build_observers
from monarch_titan.monitor.terminal import messages
from monarch_titan.monitor.trained_lines import tokens_up_to
from monarch_titan.monitor.training_time import training_time
from monarch_titan.options.sections import Monarch
from monarch_titan.plugin.size_changes import SizeChanges
from monarch_titan.plugin.sizes import ReplicaSizes
from monarch_titan.plugin.start_check import StartCheck
from monarch_titan.resume.data import RunData
from monarch_titan.resume.earlier_starts import keep_first_model, kept_checkpoint_notes
from monarch_titan.resume.from_torchtitan import borrow, remove_borrowed
from monarch_titan.resume.one_time_options import set_record
from monarch_titan.resume.previous import choose, saved_run
from monarch_titan.resume.run import SavedRun
from monarch_titan.resume.run_checkpoints import resumed_event
from monarch_titan.resume.source_tokens import continue_sources
from monarch_titan.runtime import entry_point, shared_files
from monarch_titan.runtime.file_io import write_atomically
from monarch_titan.runtime.secret_values import fully_redacted
from monarch_titan.runtime.timeouts import LOCK_SECONDS, REPEAT_SECONDS
from monarch_titan.stored.config import config_text, is_stored, read_as_written
from monarch_titan.stored.step import needs_shared_config
from monarch_titan.titan import installed
from monarch_titan.titan.checks.checkpoint_checks import keep_config_of_older_release
from monarch_titan.titan.checks.weight_checks import first_weights
from monarch_titan.titan.text.assets import copy_assets_to_run
from monarch_titan.titan.text.tokenizer import is_stock
from monarch_titan.titan.user_code.calls import keeping_run_folder
from monarch_titan.training.trainer import MonarchTrainer

PACKAGES = (versions.NAME, "torch", "torchtitan", "torchft", "torchmonarch")


@dataclass(frozen=True, kw_only=True, slots=True)
class RunPlan:
    """The decisions of one start of a run. It is valid while ``prepare`` holds the folder's lock."""

    config: MonarchTrainer.Config
    """A copy of the caller's configuration, with its defaults resolved, checked, and adapted to this host."""
    saved: SavedRun
    """The run's folder and its bucket. This start's ``config.toml`` is already written."""
    checkpoint: ResumePoint
    """The checkpoint to resume from; its step is 0 for a new run."""
    first_events: tuple[Event, ...]
    """``RunStarted`` and, if the folder has checkpoints, ``Resumed``."""
    own_observers: tuple[Callable[[Event], None], ...]
    """The observers that the configuration enables. They serve only this start."""
    observers: tuple[Callable[[Event], None], ...]
    """The caller's."""
    sizes: ReplicaSizes
    host_requirements: dict[str, Any]
    """The files, package versions and kernels that remote hosts need."""
    environment: dict[str, str]
    """Variables to set before Monarch is imported."""
    seconds_left: Callable[[], Awaitable[float | None]]
    """Returns the time until the limit of the controller's own job, or None."""
    is_kubernetes_job: bool
    """Whether the controller runs in a Job, which restarts it after any exit code but 0."""
    job: str
    """The id of the controller's own job, if it has one."""
    last_failure: LastFailure | None
    """The failure that ended the previous start. Its file is deleted by now."""
    trained_seconds: float
    """The time for which earlier starts have trained, up to ``REPEAT_SECONDS``."""

    @property
    def folder(self) -> Path:
        """The absolute ``dump_folder``."""
        return self.saved.folder.path


@contextlib.contextmanager
def prepare(
    original: MonarchTrainer.Config,
    observers: Sequence[Callable[[Event], None]],
    changes: SizeChanges | None = None,
    held: contextlib.ExitStack | None = None,
) -> Generator[RunPlan]:
    """Lock the folder, resolve and check a copy of the configuration, and yield the plan.

    The checkpoint is chosen first, because defaults and checks depend on it. No saved step changes before the last
    check. The lock is held until the block ends. Raises ConfigError or AlreadyFinished.

    Args:
        changes: those of the command's earlier starts.
        held: keeps the lock for its later ones.
    """
    changes = changes or SizeChanges()
    versions.check_working_directory()
    tell = functools.partial(say, quiet=not observers)
    unresolved = with_checkpoints(original)
    saved = saved_run(unresolved)
    folder = saved.folder
    with contextlib.ExitStack() as stack:
        if changes.size is None:
            (held or stack).enter_context(_lock_folder(unresolved, folder, tell))
        stack.enter_context(contextlib.closing(saved))
        stack.enter_context(keeping_run_folder(folder.path))
        device_notes = stack.enter_context(on_chosen_devices(original.monarch))
        if device_notes and upstream.accelerator() is None:
            discard_server()  # it has imported TorchTitan for GPUs
        with keeping_hosts(folder.path):
            last_failure = LastFailure.read(folder.last_failure)
            _require_no_retry(last_failure, folder)
            _wait_for_previous_hosts(folder.path, tell)
            finish_replacements(folder.all_checkpoints())
            remove_borrowed(folder)  # of a start that was killed
            stack.callback(remove_borrowed, folder)
            saved.open(tell)
            start = StartCheck(original, saved, choose(unresolved, saved), changes.size, changes.sizes, device_notes)
            is_local = _adapt_host(start.config)
            start.check_job(on_this_device=is_local)
            start.check_host(allocates=True, downloads=True)
            config = start.config
            text = start.text
            data = start.data
            checkpoint = _write_files(config, folder, start.checkpoint, data)
        configured = build_observers(config, folder.path)

        # A job that comes from torchrun is new to this package, and so may be its bugs.
        continues = checkpoint.step and checkpoint.plain is None
        trained_seconds = training_time(folder.events, enough=REPEAT_SECONDS) if continues else 0.0

        monarch = config.monarch
        options = installed.titan_options(config)
        requests.require_still_ours(folder.path)
        checkpoint = saved.begin(
            checkpoint, range(monarch.num_replicas), options.checkpoints_kept, changed=bool(start.changed)
        )
        resume_notes = start.resume_notes + kept_checkpoint_notes(config, checkpoint)
        checkpoint = replace(checkpoint, notes=[*checkpoint.notes, *resume_notes])
        if needs_shared_config(folder) and saved.has_matching_config():
            _write_config(config_text(folder.config), folder.config_of_older_steps)
        if _is_users_config(folder, text):
            tell(users_files.keep(folder.config))
        _write_config(text, folder.started_config)
        _write_config(text, folder.config)
        folder.last_failure.unlink(missing_ok=True)
        if saved.saves:
            folder.last_success.unlink(missing_ok=True)
        for of_last_start in (folder.hub_answers, folder.late_sources) if changes.size is None else ():
            shutil.rmtree(of_last_start, ignore_errors=True)
        if options.bucket:  # replace the URL with the local folder, because trainers write only there
            options.checkpoint_location = options.checkpoint_folder
        started = _run_started(config, saved, data, start.notes, exportable=start.is_exportable)
        started = replace(started, steps_are_limit=start.steps_are_limit)
        if changes.news:
            started = replace(started, follows_change=True, warnings=[fully_redacted(changes.news), *started.warnings])
        # The run uses a copy of the user's recovery policy. At the end, the original gets that copy's attributes.
        stack.callback(return_own_state, monarch.recovery, original.monarch.recovery)
        first_events: list[Event] = [started]
        if checkpoint.step or checkpoint.ignored:
            first_events.append(resumed_event(checkpoint, config))
        assert start.sizes is not None
        yield RunPlan(
            config=config,
            saved=saved,
            checkpoint=checkpoint,
            first_events=tuple(first_events),
            own_observers=tuple(configured),
            observers=tuple(observers),
            sizes=start.sizes,
            host_requirements=host_requirements(config, data, checkpoint),
            environment=_monarch_environment(monarch),
            seconds_left=own_job.seconds_left,
            is_kubernetes_job=own_job.is_kubernetes_job(),
            job=own_job.name(),
            last_failure=last_failure,
            trained_seconds=trained_seconds,
        )


def _require_no_retry(failure: LastFailure | None, folder: RunFolder) -> None:
    if failure is not None and failure.is_repeated and own_job.is_retry(failure.job, failure.time):
        raise ConfigError(
            f"this job is a scheduler's retry, and would fail as the last two starts have: {failure.reason}. "
            f"To start anyway, submit a new job or delete {folder.last_failure}."
        )


def _monarch_environment(monarch: Monarch) -> dict[str, str]:
    """Return Monarch's timeouts. A user's own values stay in a local run, whereas a cluster's hosts must all agree."""
    timeouts = monarch_timeouts(monarch.controller_timeout_seconds)
    if monarch.scheduler == "local":
        return {name: os.environ.get(name, value) for name, value in timeouts.items()}
    return timeouts


def _adapt_host(config: MonarchTrainer.Config) -> bool:
    """Set this process up for the run's scheduler, and return whether the ranks run on this host."""
    if is_local := config.monarch.scheduler == "local":
        set_gpu_environment()
    else:
        # The command may have started a local fork server before a configuration function chose a cluster.
        discard_server()
    return is_local


def _write_files(config: MonarchTrainer.Config, folder: RunFolder, point: ResumePoint, data: RunData) -> ResumePoint:
    """Write what the ranks of a checked start read, and complete its record. Returns the checkpoint to load."""
    if point.step and point.plain is not None:
        point = borrow(config, folder, point)
    elif point.step:
        point = replace(point, notes=[*point.notes, *keep_config_of_older_release(folder)])
    keep_first_model(config, folder, point)
    copy_assets_to_run(config, folder)
    # Check the files that were just copied. The user's may have changed during a long download.
    require_same_vocabulary(config, point)
    data.store(folder.path, point.readers)
    if (record := config.torchtitan.start.record) is not None and record.tokens is None:
        set_record(config, replace(record, tokens=tokens_up_to(folder.events, point.step)))
    continue_sources(config, point, data)
    return point


@contextlib.contextmanager
def _lock_folder(config: MonarchTrainer.Config, folder: RunFolder, tell: Callable[[str], None]) -> Generator[None]:
    """Lock the folder against other runs. Commands such as ``stop`` also use the lock to find a live run.

    A Kubernetes pod waits for the lock: the previous pod may still be saving, or may just have lost its node.
    """
    new = [path for path in (folder.path, *folder.path.parents) if not os.path.lexists(path)]
    check_dump_folder(config.dump_folder)
    for line in users_files.keep_records(folder, on_cluster=config.monarch.scheduler != "local"):
        tell(line)
    with terminable(is_command=entry_point.ends_with_its_run), contextlib.ExitStack() as stack:
        try:
            wait = config.monarch.kubernetes.grace_seconds + LOCK_SECONDS if own_job.is_kubernetes_job() else 0
            stack.enter_context(requests.lock_folder(folder.path, wait))
            stack.callback(_remove_if_unused, new)
            yield
        except requests.InUse as other:
            remedy = f"stop the run in {folder.path}, or use another dump_folder"
            raise ConfigError(f"dump_folder is in use by {other}: {remedy}.", option="dump_folder") from other


def _remove_if_unused(new: list[Path]) -> None:
    """Remove the folders that a refused start has made only for its lock, the innermost first."""
    with contextlib.suppress(OSError):
        if new and os.listdir(new[0]) == [requests.LOCK]:
            (new[0] / requests.LOCK).unlink()
            for path in new:
                path.rmdir()


def _wait_for_previous_hosts(folder: Path, tell: Callable[[str], None]) -> None:
    """Let trainers that outlived their controller save and stop, and collect their events."""
    if SessionLease.all(folder):
        tell("waiting for the hosts of the previous controller to save and stop")
    end_previous_run(folder)
    merge_backlogs(folder)


def say(line: str, *, quiet: bool) -> None:
    """Print a line for the user outside a run's events."""
    if not quiet:
        with messages() as output:
            print(line, file=output)


def _is_users_config(folder: RunFolder, text: str) -> bool:
    """Return whether the user has written or edited the folder's ``config.toml``, which ``text`` is to replace."""
    if not shared_files.exists(folder.config) or (present := config_text(folder.config)) == text:
        return False
    if shared_files.exists(folder.started_config):
        return present != config_text(folder.started_config)
    return not is_stored(present, read_as_written(folder.config))  # an early release has kept no copy


def _write_config(text: str, path: Path) -> None:
    """Atomically replace the previous run's configuration, which may be this run's input file."""
    try:
        write_atomically(path, text)
    except OSError as error:
        raise ConfigError.must(
            "dump_folder", f"have room for {CONFIG}", f"{str(path.parent)!r}: {error.strerror}"
        ) from error


def _run_started(
    config: MonarchTrainer.Config, saved: SavedRun, data: RunData, lines: list[str], *, exportable: bool
) -> RunStarted:
    options = installed.titan_options(config)
    ranks = config.monarch.ranks_per_replica
    step_tokens = options.step_batch * options.seq_len if options.is_language_model else 0
    start_id = saved.start
    run_id = saved.history.run if options.checkpoints else ""
    return RunStarted(
        dump_folder=str(saved.folder.path),
        num_replicas=config.monarch.num_replicas,
        min_replicas=config.monarch.live_replicas_needed,
        ranks_per_replica=ranks,
        steps=options.steps,
        method=config.fault_tolerance.semi_sync_method if config.fault_tolerance.enable else "none",
        sync_steps=config.fault_tolerance.sync_steps,
        device=(upstream.accelerator() or "cpu") if config.monarch.scheduler == "local" else config.monarch.scheduler,
        versions=_versions(),
        spares=config.monarch.spares,
        rank_tokens=step_tokens // ranks,
        notes=[*data.lines, *lines, *notes(config)],
        warnings=[*data.warnings, *gpu_warnings(config)],
        exportable=exportable,
        run_id=run_id or start_id,
        start_id=start_id,
        step_tokens=step_tokens,
        step_batches=options.step_batches,
        data_ends=not options.data.infinite,
        has_outer_steps=config.fault_tolerance.enable,
        planned_step_tokens=0 if (share := config.torchtitan.start.step_share) == 1 else round(step_tokens / share),
    )


def host_requirements(config: MonarchTrainer.Config, data: RunData, previous: ResumePoint = NEW_RUN) -> dict[str, Any]:
    """Return the files, package versions and kernels that remote hosts need."""
    options = installed.titan_options(config)
    dataset_path = None
    if options.data.name != "local_text" and os.path.exists(options.data.path or ""):
        dataset_path = options.data.path  # one of TorchTitan's datasets, read from disk
    tokenizer = None if is_stock(config) else options.tokenizer_folder  # else hosts read the copy in dump_folder
    paths = [*data.first_files, dataset_path, tokenizer, first_weights(config, previous), previous.plain]
    float8 = config.float8_comm
    sends_float8 = float8.all_gather or float8.reduce_scatter or float8.between_replicas or float8.expert_dispatch
    kernels = {FLOAT8_EXPERTS: options.float8_experts, FLOAT8_COMM: sends_float8}
    return {
        "files": [str(Path(path).absolute()) for path in paths if path],
        "versions": _versions(*(["torchao"] if options.quantized else [])),
        "kernels": [kind for kind, is_used in kernels.items() if is_used],
    }


def _versions(*more: str) -> dict[str, str]:
    return {name: version for name in (*PACKAGES, *more) if (version := versions.running(name))}
