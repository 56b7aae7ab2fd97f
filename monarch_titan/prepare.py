"""Turns a configuration into a ``RunPlan``: old defaults, checks, data, downloads, the checkpoint and observers.

Everything that can refuse a run is here. The optional parts of the package reach ``run.py`` only through the plan.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Awaitable, Callable, Generator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from monarch_titan import titan, titan_flags, upstream, versions
from monarch_titan.bucket.history import LOCAL
from monarch_titan.bucket.objects import Bucket
from monarch_titan.bucket.start import BucketStart, record_start
from monarch_titan.config.checks import check, check_dump_folder, check_here
from monarch_titan.config.data import RunData, list_data
from monarch_titan.config.earlier_starts import keep_defaults
from monarch_titan.config.notes import notes
from monarch_titan.config.program import complete
from monarch_titan.config.resume import checkpoint_to_continue, continue_from
from monarch_titan.config.writer import require_same_code, to_toml
from monarch_titan.control.events import Event, Resumed, RunStarted
from monarch_titan.control.folder import requests
from monarch_titan.control.folder.checkpoints import ResumePoint
from monarch_titan.control.folder.event_backlog import merge_backlogs
from monarch_titan.errors import ConfigError
from monarch_titan.estimate.job import check_memory
from monarch_titan.host.forkserver_early import discard_server
from monarch_titan.launch.agents.leases import Lease, end_previous_run, keeping_hosts
from monarch_titan.launch.agents.session import monarch_timeouts
from monarch_titan.launch.gpu_variables import set_gpu_environment
from monarch_titan.launch.schedulers import own_job
from monarch_titan.monitor.observers import build_observers
from monarch_titan.monitor.terminal import messages
from monarch_titan.runtime.files import write_atomically
from monarch_titan.runtime.timeouts import LOCK_SECONDS
from monarch_titan.titan import installed
from monarch_titan.titan.changed_defaults import with_version
from monarch_titan.titan.hf.export import is_exportable
from monarch_titan.training.trainer import MonarchTrainer

PACKAGES = (versions.NAME, "torch", "torchtitan", "torchft", "torchmonarch")


@dataclass(frozen=True, kw_only=True, slots=True)
class RunPlan:
    """The decisions of one start of a run. It is valid while ``prepare`` holds the folder's lock."""

    config: MonarchTrainer.Config
    """Checked, adapted to this host, and with the defaults of the run filled in."""
    folder: Path
    """The absolute ``dump_folder``, which has this start's ``config.toml``."""
    checkpoint: ResumePoint
    """The checkpoint to continue from; its step is 0 for a new run."""
    bucket: str
    """The URL to which checkpoints are uploaded, or an empty string."""
    first_events: tuple[Event, ...]
    """``RunStarted`` and, if the folder has checkpoints, ``Resumed``."""
    observers: tuple[Callable[[Event], None], ...]
    """The observers that the configuration enables, then the caller's."""
    host_requirements: dict[str, Any]
    """The files, package versions and kernels that remote hosts need."""
    environment: dict[str, str]
    """Variables to set before Monarch is imported."""
    seconds_left: Callable[[], Awaitable[float | None]]
    """Returns the time until the limit of the controller's own job, or None."""
    is_kubernetes_job: bool
    """Whether the controller runs in a Job, which restarts it after any exit code but 0."""


@contextlib.contextmanager
def prepare(config: MonarchTrainer.Config, observers: Sequence[Callable[[Event], None]]) -> Generator[RunPlan]:
    """Check and complete ``config`` in place, lock its folder, and yield the plan. Raises ConfigError.

    The lock comes before the choice of the checkpoint, and is held until the block ends. The steps after it are set
    aside only after the last check.
    """
    versions.check_working_directory()
    completed = complete(config, titan_flags.options())
    options, monarch = installed.titan_options(config), config.monarch
    if options.seed is None:
        options.seed = 0  # replicas must start equal, and TorchTitan would draw a different seed for each
    folder, quiet, url = Path(config.dump_folder).absolute(), not observers, options.bucket.rstrip("/")
    with contextlib.ExitStack() as stack:
        # The defaults and the checks depend on the run's checkpoint, so that of a bucket has to be here first.
        start = stack.enter_context(_fetch_from_bucket(config, folder, quiet=quiet)) if url else None
        kept = keep_defaults(config)
        resolved = with_version(to_toml(config))  # before adapting it to this host, so that the file works on others
        _adapt_to_host(config)
        data = _check_and_download(config)
        exportable = is_exportable(config, obstacles := [])
        if start is None:
            stack.enter_context(_lock_folder(folder, monarch.kubernetes.grace_seconds))
        with keeping_hosts(folder):
            _wait_for_previous_hosts(folder, quiet=quiet)
            checkpoint = checkpoint_to_continue(config, folder, kept)
            if checkpoint.step:
                require_same_code(folder, resolved)
            data = list_data(config, checkpoint.step, data)
            data.store(folder, checkpoint.readers)
        configured = build_observers(config, folder)
        checkpoint = _record_start(config, folder, continue_from(config, folder, checkpoint), start)
        _write_config(resolved, folder / "config.toml")
        if url:  # trainers know only the run's folder; the caller may start this configuration again
            stack.callback(setattr, options, "checkpoint_location", options.checkpoint_location)
            options.checkpoint_location = options.checkpoint_folder
        yield RunPlan(
            config=config,
            folder=folder,
            checkpoint=checkpoint,
            bucket="" if options.load_only else url,
            first_events=(
                _run_started(config, folder, [*data.lines, *completed, *obstacles], exportable=exportable),
                *_resumed(checkpoint),
            ),
            observers=(*configured, *observers),
            host_requirements=host_requirements(config, data),
            environment={} if monarch.scheduler == "local" else monarch_timeouts(monarch.controller_timeout_seconds),
            seconds_left=own_job.seconds_left,
            is_kubernetes_job=own_job.is_kubernetes_job(),
        )


@contextlib.contextmanager
def _fetch_from_bucket(config: MonarchTrainer.Config, folder: Path, *, quiet: bool) -> Generator[BucketStart]:
    """Lock the folder for the block, and download the checkpoint to continue from if the folder lacks it."""
    options = installed.titan_options(config)
    bucket = Bucket(options.bucket, installed.option_name("checkpoint.folder"))
    start = BucketStart(bucket, folder, functools.partial(_say, quiet=quiet))
    check_dump_folder(config.dump_folder)
    with _lock_folder(folder, config.monarch.kubernetes.grace_seconds):
        with keeping_hosts(folder):
            _wait_for_previous_hosts(folder, quiet=quiet)
            start.fetch(None if options.load_step == -1 else options.load_step)
        yield start


def _record_start(
    config: MonarchTrainer.Config, folder: Path, checkpoint: ResumePoint, start: BucketStart | None
) -> ResumePoint:
    """Add this start to the history of a run that has or had a bucket. Returns the checkpoint with notes on that."""
    options = installed.titan_options(config)
    if options.checkpoints and not options.load_only:
        if start is not None:
            start.record(checkpoint.step, options.checkpoints_kept)
        elif (folder / LOCAL).exists():  # a later start with the bucket must know the steps that this one abandons
            record_start(folder, checkpoint.step, options.checkpoints_kept)
    if start is None:
        return checkpoint
    return replace(checkpoint, ignored=[*start.ignored, *checkpoint.ignored], notes=[*start.notes, *checkpoint.notes])


def _adapt_to_host(config: MonarchTrainer.Config) -> None:
    if config.monarch.scheduler == "local":
        set_gpu_environment()
        installed.cpu().adapt_to_device(config)
    else:
        discard_server()  # the command could not know the scheduler that a configuration function sets


def _check_and_download(config: MonarchTrainer.Config) -> RunData:
    """Check the options, data, weights, host and memory, then fetch a published model. Returns the data."""
    check(config, files=False)
    data = list_data(config)
    titan.check_weights(config)
    check_here(config)
    check_memory(config)
    if config.torchtitan.model:  # after the other checks, because a download can take hours
        titan.fetch_published(config)
        titan.check_weights(config)
    return data


@contextlib.contextmanager
def _lock_folder(folder: Path, grace_seconds: float) -> Generator[None]:
    """Lock the folder against other runs. The lock also shows commands that this run is alive.

    A Kubernetes pod waits for the lock: it starts while its predecessor still saves, or just after its node has died.
    """
    folder.mkdir(parents=True, exist_ok=True)
    with requests.terminable(), contextlib.ExitStack() as stack:
        try:
            wait = grace_seconds + LOCK_SECONDS if own_job.is_kubernetes_job() else 0
            stack.enter_context(requests.lock_folder(folder, wait))
        except requests.InUse as other:
            remedy = f"stop the run in {folder}, or use another dump_folder"
            raise ConfigError(f"dump_folder is in use by {other}: {remedy}.", option="dump_folder") from other
        yield


def _wait_for_previous_hosts(folder: Path, *, quiet: bool) -> None:
    """Let trainers that outlived their controller save and stop, and collect their events."""
    if Lease.all(folder):
        _say("waiting for the hosts of the previous controller to save and stop", quiet=quiet)
    end_previous_run(folder)
    merge_backlogs(folder)


def _say(line: str, *, quiet: bool) -> None:
    if not quiet:
        with messages() as output:
            print(line, file=output)


def _write_config(text: str, path: Path) -> None:
    """Atomically replace the previous run's configuration, which may be this run's input file."""
    try:
        write_atomically(path, text)
    except OSError as error:
        raise ConfigError.must(
            "dump_folder", f"have room for {path.name}", f"{str(path.parent)!r}: {error.strerror}"
        ) from error


def _run_started(config: MonarchTrainer.Config, folder: Path, lines: list[str], *, exportable: bool) -> RunStarted:
    options, ranks = installed.titan_options(config), config.monarch.ranks_per_replica
    return RunStarted(
        dump_folder=str(folder),
        num_replicas=config.monarch.num_replicas,
        min_replicas=config.monarch.live_replicas_needed,
        ranks_per_replica=ranks,
        steps=options.steps,
        method=config.fault_tolerance.semi_sync_method if config.fault_tolerance.enable else "none",
        sync_steps=config.fault_tolerance.sync_steps,
        device=(upstream.accelerator() or "cpu") if config.monarch.scheduler == "local" else config.monarch.scheduler,
        versions=_versions(),
        spares=config.monarch.spares,
        rank_tokens=options.step_batch * options.seq_len // ranks if options.is_language_model else 0,
        notes=[*lines, *notes(config)],
        exportable=exportable,
    )


def _resumed(checkpoint: ResumePoint) -> list[Resumed]:
    if not (checkpoint.step or checkpoint.ignored):
        return []
    event = Resumed(
        step=checkpoint.step,
        outer_step=checkpoint.outer_step,
        replicas=checkpoint.replicas,
        ignored=checkpoint.ignored,
        notes=checkpoint.notes,
    )
    return [event]


def host_requirements(config: MonarchTrainer.Config, data: RunData) -> dict[str, Any]:
    """Return the files, package versions and kernels that remote hosts need."""
    options = installed.titan_options(config)
    other = options.data.path if options.data.name != "local_text" and os.path.exists(options.data.path or "") else None
    paths = [*data.first_files, other, options.tokenizer_folder, titan.first_weights(config)]
    return {
        "files": [str(Path(path).absolute()) for path in paths if path],
        "versions": _versions(*(["torchao"] if options.quantized else [])),
        "float8_experts": options.float8_experts,
    }


def _versions(*more: str) -> dict[str, str]:
    return {name: version for name in (*PACKAGES, *more) if (version := versions.running(name))}
