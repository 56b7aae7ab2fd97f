"""The entry point of a run: checks the configuration, then connects controller, actors and scheduler."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import signal
import sys
import time
from collections.abc import Callable, Generator, Iterable
from pathlib import Path
from typing import Any

from rich.console import Console

from monarch_titan import titan, upstream, versions
from monarch_titan.config.checks import check, check_folder_on_volume, check_here, check_kubernetes
from monarch_titan.config.data import RunData, list_data
from monarch_titan.config.earlier_starts import keep_defaults
from monarch_titan.config.loader import load
from monarch_titan.config.notes import notes
from monarch_titan.config.resume import RunCheckpoints, checkpoint_to_continue
from monarch_titan.config.writer import to_toml
from monarch_titan.control.contracts import Cluster
from monarch_titan.control.controller import Controller
from monarch_titan.control.events import Event, Resumed, RunFinished, RunStarted
from monarch_titan.control.faults import Injector
from monarch_titan.control.folder import requests
from monarch_titan.control.folder.checkpoints import ResumePoint
from monarch_titan.control.folder.event_backlog import merge_backlogs
from monarch_titan.control.folder.event_log import EventLog
from monarch_titan.control.folder.requests import Interrupted, interruptible, terminable
from monarch_titan.control.time_limit import time_to_save
from monarch_titan.errors import ConfigError, RunFailed
from monarch_titan.estimate.job import check_memory
from monarch_titan.host.forkserver_early import discard_server
from monarch_titan.launch.agents.leases import Lease, end_previous_run, keeping_hosts
from monarch_titan.launch.agents.session import monarch_timeouts
from monarch_titan.launch.gpu_variables import set_gpu_environment
from monarch_titan.launch.schedulers import manifests, own_job
from monarch_titan.monitor.observers import build_observers
from monarch_titan.monitor.prometheus import parse_address
from monarch_titan.monitor.report import print_report
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.monitor.terminal import messages, shown
from monarch_titan.options.given import require
from monarch_titan.runtime.files import output_to, write_atomically
from monarch_titan.runtime.tasks import alongside, suspend_running_loop
from monarch_titan.runtime.timeouts import LOCK_SECONDS
from monarch_titan.titan import installed
from monarch_titan.titan.hf.export import is_exportable
from monarch_titan.training.trainer import MonarchTrainer

PACKAGES = (versions.NAME, "torch", "torchtitan", "torchft", "torchmonarch")

TIME_LIMIT, STOP_COMMAND = "the job's time limit", "monarch-titan stop"


@upstream.quiet_libraries()
def train(
    config: MonarchTrainer.Config | str | os.PathLike[str],
    *,
    observers: Iterable[Callable[[Event], None]] = (),
    quiet: bool = False,
) -> RunSummary:
    """Train with all replicas to the end and return a summary of the run.

    Without observers, ``sys.stderr`` shows the same output as ``monarch-titan train``.

    Args:
        config: the result of ``load()`` or of a configuration function, the path of a TOML file, or a recipe's name.
        observers: called with every event, in order, each on its own thread. An observer that raises or falls behind is
            dropped and named in an event, and training continues.
        quiet: show nothing, even without observers.

    Raises:
        ConfigError: the configuration cannot be run; nothing was started.
        RunFailed: the run could not continue.
        Interrupted: a signal or a time limit stopped the run, after a final checkpoint unless a second signal came.
    """
    if isinstance(config, str | os.PathLike):
        config = load(config)
    if not hasattr(config, "monarch"):  # the Config of another trainer has our sections, but not our class
        rule = "be a MonarchTrainer.Config (see Config.based_on), the path of a TOML file or a recipe's name"
        raise ConfigError(f"config must {rule}, got {type(config).__qualname__}.")
    observers = list(observers)
    if observers or quiet:
        return _train(config, observers)
    with (
        messages() as output,
        shown(
            Console(file=output, force_jupyter=False),
            lambda console, summary: print_report(console, summary, config.dump_folder),
        ) as view,
    ):
        return _train(config, [view])


def _train(config: MonarchTrainer.Config, observers: Iterable[Callable[[Event], None]]) -> RunSummary:
    options = installed.titan_options(config)
    if options.seed is None:
        options.seed = 0  # replicas must start equal, and TorchTitan would draw a different seed for each
    kept = keep_defaults(config)
    resolved = to_toml(config)  # before adapting it to this host, so that the file also works on others
    if config.monarch.scheduler == "local":
        set_gpu_environment()
        installed.cpu().adapt_to_device(config)
    else:
        discard_server()  # the command could not know the scheduler that a configuration function sets
    check(config, files=False)
    data = list_data(config)
    titan.check_weights(config)
    check_here(config)
    check_memory(config)
    if config.torchtitan.model:  # after the other checks, because a download can take hours
        titan.fetch_published(config)
        titan.check_weights(config)
    exportable = is_exportable(config)
    folder = Path(config.dump_folder).absolute()
    folder.mkdir(parents=True, exist_ok=True)
    with terminable(), _lock_folder(folder, config.monarch.kubernetes.grace_seconds):
        with keeping_hosts(folder):
            _wait_for_previous_hosts(folder, quiet=not observers)
            checkpoint = checkpoint_to_continue(config, folder, kept)
            data = list_data(config, checkpoint.step, data)
            data.store(folder)
        observers = [*build_observers(config, folder), *observers]
        _write_config(resolved, folder / "config.toml")
        started = _run_started(config, folder, data, exportable=exportable)
        return _run_with_event_log(config, started, checkpoint, data, observers)


@contextlib.contextmanager
def _lock_folder(folder: Path, grace_seconds: float) -> Generator[None]:
    """Lock the folder against other runs. The lock also shows commands that this run is alive.

    A Kubernetes pod waits for the lock: it starts while its predecessor still saves, or just after its node has died.
    """
    with contextlib.ExitStack() as stack:
        try:
            wait = grace_seconds + LOCK_SECONDS if own_job.is_kubernetes_job() else 0
            stack.enter_context(requests.lock_folder(folder, wait))
        except requests.InUse as other:
            value = f"{str(folder)!r}, where {other} writes"
            raise ConfigError.must("dump_folder", "be no other run's", value) from other
        yield


def _wait_for_previous_hosts(folder: Path, *, quiet: bool) -> None:
    """Let trainers that outlived their controller save and stop, and collect their events."""
    if Lease.all(folder) and not quiet:
        with messages() as output:
            print("waiting for the hosts of the previous controller to save and stop", file=output)
    end_previous_run(folder)
    merge_backlogs(folder)


def _write_config(text: str, path: Path) -> None:
    """Atomically replace the previous run's configuration, which may be this run's input file."""
    try:
        write_atomically(path, text)
    except OSError as error:
        raise ConfigError.must(
            "dump_folder", f"have room for {path.name}", f"{str(path.parent)!r}: {error.strerror}"
        ) from error


def _run_started(config: MonarchTrainer.Config, folder: Path, data: RunData, *, exportable: bool) -> RunStarted:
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
        notes=[*data.lines, *notes(config)],
        exportable=exportable,
    )


def _run_with_event_log(
    config: MonarchTrainer.Config,
    started: RunStarted,
    checkpoint: ResumePoint,
    data: RunData,
    observers: Iterable[Callable[[Event], None]],
) -> RunSummary:
    """Train and log every event, ending with RunFinished whatever the outcome."""
    summary, folder = RunSummary(), Path(started.dump_folder)
    events = EventLog(folder / "events.jsonl")
    events.react(summary)
    for observer in observers:
        events.watch(observer)
    began = time.time()
    status, reason = "failed", "internal error"
    events(started)
    if checkpoint.step or checkpoint.ignored:
        events(_resumed(checkpoint))
    try:
        with output_to(folder / "controller.log"), suspend_running_loop():
            asyncio.run(_run(config, folder, checkpoint, data, events))
        status, reason = "succeeded", ""
    except KeyboardInterrupt as stop:
        status, reason = "interrupted", str(stop) or signal.SIGINT.name
        raise
    except RunFailed as failure:
        reason = str(failure)
        raise
    except Exception as error:
        reason = f"{type(error).__name__}: {error}".splitlines()[0]
        raise
    finally:
        events.detach_failed_observers()
        events(RunFinished(status=status, seconds=round(time.time() - began, 3), reason=reason))
        events.close()
    return summary


def _resumed(checkpoint: ResumePoint) -> Resumed:
    return Resumed(
        step=checkpoint.step,
        outer_step=checkpoint.outer_step,
        replicas=checkpoint.replicas,
        ignored=checkpoint.ignored,
        notes=checkpoint.notes,
    )


async def _run(
    config: MonarchTrainer.Config, folder: Path, checkpoint: ResumePoint, data: RunData, events: EventLog
) -> None:
    """Train to the end; raises RunFailed or Interrupted."""
    monarch, checkpoints = config.monarch, installed.titan_options(config).checkpoints
    if monarch.scheduler != "local":
        os.environ.update(monarch_timeouts(monarch.controller_timeout_seconds))
    upstream.set_monarch_environment(forks=True, here=monarch.scheduler == "local")
    from monarch_titan.actors.cluster import MonarchCluster
    from monarch_titan.launch.launcher import launcher

    async with (
        launcher(monarch, folder, _host_requirements(config, data), events) as hosts,
        MonarchCluster(config, folder, hosts, events, preload=monarch.fork_server is not False) as cluster,
    ):
        injector = Injector(monarch.faults, events, hosts.signal, resumed=checkpoint.step)
        events.react(injector)
        controller = build_controller(cluster, config, RunCheckpoints(config, folder, checkpoint), events)
        stop_command = asyncio.Event()
        time_limit = asyncio.create_task(_end_before_time_limit(config, controller))
        background = [
            time_limit,
            asyncio.create_task(requests.serve(folder, functools.partial(_handle_request, controller, stop_command))),
            asyncio.create_task(injector.inject_at_random()),
        ]
        try:
            run = alongside(controller.run(), cluster.forward_reports(controller.receive))
            # With checkpoints enabled, the first signal saves one before training ends.
            await interruptible(
                run,
                lambda number: checkpoints and controller.end(STOP_COMMAND if stop_command.is_set() else number.name),
            )
            if time_limit.done() and time_limit.result():
                raise Interrupted(signal.SIGTERM, TIME_LIMIT)
        except Interrupted as interrupted:
            if stop_command.is_set():
                interrupted.args = (STOP_COMMAND,)
                if own_job.is_kubernetes_job():
                    interrupted.exit_code = 0  # after any other code, the Job would restart the run
            raise
        finally:
            for task in background:
                task.cancel()


def build_controller(
    cluster: Cluster, config: MonarchTrainer.Config, checkpoints: RunCheckpoints, log: Callable[[Event], None]
) -> Controller:
    """Return the controller of a run that starts from ``checkpoints.first``."""
    monarch, options, first = config.monarch, installed.titan_options(config), checkpoints.first
    # Several replicas that save nothing would repeat the whole run without being asked to.
    restarts = options.checkpoints and (monarch.num_replicas == 1 or not options.load_only)
    return Controller(
        cluster,
        num_replicas=monarch.num_replicas,
        replicas_needed=monarch.replicas_needed,
        ranks_per_replica=monarch.ranks_per_replica,
        policy=monarch.recovery.load_policy(),
        log=log,
        outer_steps=config.fault_tolerance.enable,
        load_step=first.step or None,
        checkpoints=checkpoints if restarts else None,
        without_state=set(range(monarch.data_shards)) - set(first.replicas) if first.step else (),
        spares=monarch.spares,
        hosted_lighthouse=monarch.scheduler != "local",
        max_replicas=monarch.data_shards,
        ledger=checkpoints.ledger(first.step),
    )


async def _end_before_time_limit(config: MonarchTrainer.Config, controller: Controller) -> bool:
    """End the run with a checkpoint before the controller's own job ends. Return whether the run is ending."""
    return (
        installed.titan_options(config).checkpoints
        and await time_to_save(own_job.seconds_left, config.monarch.recovery.stall_timeout_seconds)
        and controller.end(TIME_LIMIT)
    )


def _host_requirements(config: MonarchTrainer.Config, data: RunData) -> dict[str, Any]:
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


def _handle_request(controller: Controller, stop_command: asyncio.Event, request: dict[str, Any]) -> str:
    """Execute a ``stop`` or ``scale`` request and return a one-line reply."""
    if request.get("stop"):
        stop_command.set()
        os.kill(os.getpid(), signal.SIGTERM)
        return "the run is stopping; repeat the command to stop it immediately"
    return controller.scale(request["replicas"], reason="monarch-titan scale")


# Commands that look at a run without starting it -------------------------------------------------------------------


def planned(config: MonarchTrainer.Config) -> list[str]:
    """Print the data that ``train`` would read, and return the commands that it would submit. Raises ConfigError."""
    from monarch_titan.launch import launcher

    check(config, files=False)
    for line in list_data(config).lines:
        print(line, file=sys.stderr)
    check_here(config, create=False)
    return launcher.planned(config.monarch, Path(config.dump_folder).absolute())


def check_hosts(config: MonarchTrainer.Config, report: Path | None) -> int:
    """Allocate the hosts of a run, test their links and return the exit code. Raises ConfigError."""
    from monarch_titan.gpu_check.cluster import check_cluster
    from monarch_titan.training.sync.process_groups import backend_of

    rule = "name a cluster to test (check without CONFIG tests this host)"
    require(config.monarch.scheduler != "local", "monarch.scheduler", rule, config.monarch.scheduler)
    check(config, files=False)
    requirements = _host_requirements(config, list_data(config))
    check_here(config)
    backend = backend_of(config.fault_tolerance, on_gpus=not installed.titan_options(config).offloads)
    return check_cluster(config.monarch, Path(config.dump_folder).absolute(), requirements, report, backend)


def kubernetes_manifests(config: MonarchTrainer.Config, *, storage: bool = False) -> str:
    """Return the manifests of a run whose controller also runs in Kubernetes, or of its volume. Raises ConfigError."""
    options, metrics = config.monarch.kubernetes, config.monarch.telemetry.prometheus
    if storage:
        require(bool(options.pvc), "monarch.kubernetes.pvc", "name the claim", options.pvc)
        require(bool(options.storage), "monarch.kubernetes.storage", "be a size such as 2Ti", options.storage)
        return manifests.render_storage(options)
    config.monarch.scheduler = "kubernetes"
    check(config, files=False)
    check_kubernetes(options)
    check_folder_on_volume(config.dump_folder, options)
    if options.storage:
        print("the volume claim is not included; create it once with manifests --storage", file=sys.stderr)
    port = parse_address(metrics)[1] if metrics else None
    return manifests.render(to_toml(config), options, Path(config.dump_folder), port)


__all__ = ["ConfigError", "Interrupted", "RunFailed", "train"]
