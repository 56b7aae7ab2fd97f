"""The start of a run: prepares it, opens the event log, and connects the controller to a cluster."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import signal
import threading
import time
from collections.abc import Callable, Generator, Sequence
from dataclasses import replace
from typing import Any

from monarch_titan import upstream
from monarch_titan.checkpoints.bucket.last_upload import train_and_upload
from monarch_titan.checkpoints.bucket.transfers import BucketTransfers
from monarch_titan.checkpoints.folder.last_success import LastSuccess
from monarch_titan.control.contracts import ClusterHandle, HostShortage
from monarch_titan.control.events import SIZE_CHANGES, Event, RunFinished
from monarch_titan.control.fault_injection import FaultInjector
from monarch_titan.control.folder import requests
from monarch_titan.control.folder.event_log import EventLog
from monarch_titan.control.folder.last_failure import LastFailure
from monarch_titan.control.signals import Interrupted, begin_next_start, interruptible, terminate, uninterrupted
from monarch_titan.controller.controller import Controller
from monarch_titan.controller.failures.final_message import FatalFailure
from monarch_titan.controller.time_limit import time_to_save
from monarch_titan.errors import ConfigError, RunFailed, one_line
from monarch_titan.launch.contracts import MeshLauncher
from monarch_titan.monitor.event_file import EventFile
from monarch_titan.monitor.save_request import SaveProgress
from monarch_titan.plugin.finished import AlreadyFinished
from monarch_titan.plugin.prepare import RunPlan, prepare, say
from monarch_titan.plugin.size_changes import SizeChanges
from monarch_titan.resume.run_checkpoints import RunCheckpoints
from monarch_titan.runtime.file_io import output_to, raise_open_file_limit
from monarch_titan.runtime.import_path import path_of
from monarch_titan.runtime.rotation import rotate_shared
from monarch_titan.runtime.tasks import alongside, cancel, run_in_thread, suspend_running_loop
from monarch_titan.runtime.timeouts import LIMIT_SIGNAL_SECONDS, TELL_SECONDS
from monarch_titan.titan import installed
from monarch_titan.titan.user_code.packing import ProgramState, require_packable_patches
from monarch_titan.titan.user_code.source_files import freeze
from monarch_titan.training.callbacks import overriding
from monarch_titan.training.trainer import MonarchTrainer

__all__ = ["ConfigError", "Interrupted", "RunFailed", "build_controller", "run"]

TIME_LIMIT = "the job's time limit"
STOP_COMMAND = "monarch-titan stop"

ROTATION_SECONDS = 10.0


def run(
    config: MonarchTrainer.Config, observers: Sequence[Callable[[Event], None]], summary: Callable[[Event], None]
) -> None:
    """Train with all replicas to the end. Raises ConfigError before anything is started, RunFailed or Interrupted.

    Args:
        config: the configuration, which stays unchanged.
        observers: called with every event, each on its own thread.
        summary: called with every event at once, on the controller's thread. If the run has already finished, it gets
            the recorded events, and the observers get only the last, ``RunFinished``.
    """
    raise_open_file_limit()
    program = ProgramState.running(config)  # before the checks run a user's code, which the ranks will run themselves
    require_packable_patches(config, program)
    try:
        with contextlib.ExitStack() as held:  # it gets the folder's lock
            changes = SizeChanges()
            start = functools.partial(_start, config, observers, summary, program, changes, held)
            plan = start()
            while changes.is_pending:
                _start_again(start, changes, plan, summary)
    except AlreadyFinished as finished:
        say(str(finished), quiet=not observers)
        end = None
        with contextlib.suppress(FileNotFoundError), contextlib.closing(EventFile(finished.folder.events)) as file:
            for end in file.rest():
                summary(end)
        if not isinstance(end, RunFinished):  # the file is gone, or was cut
            summary(end := RunFinished(status="succeeded", seconds=0.0, reason=""))
        for observer in observers:  # a program may wait for that event
            with contextlib.suppress(Exception):  # an observer's error never fails a run
                observer(end)


def _start(
    config: MonarchTrainer.Config,
    observers: Sequence[Callable[[Event], None]],
    summary: Callable[[Event], None],
    program: ProgramState,
    changes: SizeChanges,
    held: contextlib.ExitStack,
) -> RunPlan:
    """Train until the run ends or changes its size."""
    with prepare(config, observers, changes, held) as plan:
        if changes.size is None and len(plan.sizes.speeds) > 1:
            held.enter_context(requests.taking_stops(plan.folder, changes.stop))
        changes.begin(plan.config, plan.sizes)
        with (
            _event_log(plan, summary, changes) as events,
            output_to(plan.saved.folder.controller_log),
            suspend_running_loop(),
        ):
            asyncio.run(_run_on_hosts(plan, program, events, changes))
    return plan


def _start_again(
    start: Callable[[], object], changes: SizeChanges, earlier: RunPlan, summary: Callable[[Event], None]
) -> None:
    """Begin the start that follows a change of size. If that ends before its first event, log the reason."""
    try:
        begin_next_start()
        start()
    except BaseException as error:
        if not changes.is_pending:  # the start has logged it
            raise
        with _event_log(replace(earlier, first_events=(), own_observers=()), summary, changes) as events:
            if isinstance(error, ConfigError) and (kept := changes.go_back(str(error), has_tried=True)):
                events(kept)
                return
            with suspend_running_loop():
                asyncio.run(_release_kept_jobs(earlier, events))
            if isinstance(error, ConfigError):
                raise RunFailed(str(error)) from error
            raise


async def _release_kept_jobs(plan: RunPlan, events: EventLog) -> None:
    from monarch_titan.launch.launcher import launcher

    async with launcher(plan.config.monarch, plan.folder, plan.host_requirements, events):
        pass  # it takes the jobs over, and cancels them at its end


@contextlib.contextmanager
def _event_log(plan: RunPlan, summary: Callable[[Event], None], changes: SizeChanges) -> Generator[EventLog]:
    """Yield the run's log after its first events, and end it with RunFinished unless another start follows."""
    events = EventLog(plan.saved.folder.events, installed.titan_options(plan.config).log_interval)
    events.react(summary)
    events.react(plan.saved.announced)
    events.react(success := LastSuccess())
    for observer in (*plan.own_observers, *plan.observers):
        events.watch(observer)
    began = changes.began = changes.began or time.time()
    is_last = True
    status = "failed"
    reason = "internal error"
    try:
        for event in plan.first_events:
            events(event)
        yield events
        is_last = not changes.is_pending
        status = "succeeded" if is_last else "interrupted"
        reason = "" if is_last else SIZE_CHANGES
        if is_last and plan.saved.saves:
            success.write(plan.saved.folder.last_success)
    except KeyboardInterrupt as stop:
        status = "interrupted"
        reason = str(stop) or signal.SIGINT.name
        raise
    except RunFailed as failure:
        reason = str(failure)
        raise
    except Exception as error:
        reason = one_line(error)
        raise
    finally:
        events.detach_failed_observers()
        end = RunFinished(status=status, seconds=round(time.time() - began, 3), reason=reason)
        if is_last:
            changes.is_pending = False
            events(end)
        else:
            events.tell_only(plan.own_observers, end)
        events.close()


async def _run_on_hosts(plan: RunPlan, program: ProgramState, events: EventLog, changes: SizeChanges) -> None:
    """Train, and keep the hosts for the last upload. Raises RunFailed or Interrupted."""
    monarch = plan.config.monarch
    os.environ.update(plan.environment)
    upstream.set_monarch_environment(forks=True)
    with uninterrupted():  # Monarch's Rust code panics if an exception interrupts its import
        import monarch_titan.replica.cluster  # noqa: F401
        from monarch_titan.launch.launcher import launcher

    events.react(changes)
    async with contextlib.AsyncExitStack() as held:
        needs = plan.host_requirements
        hosts = await held.enter_async_context(
            launcher(monarch, plan.folder, needs, events, changes.lacking, changes.health)
        )
        if (remote := plan.saved.remote) is None:
            await _run_controller(plan, program, events, changes, hosts)
            return
        expected = 0 if monarch.scheduler == "local" else monarch.num_replicas * monarch.hosts_per_replica
        transfers = BucketTransfers(remote, hosts.movers, expected, events)
        train = functools.partial(_run_controller, plan, program, events, changes, hosts, transfers)
        if not plan.saved.saves:
            await train()
            return
        await train_and_upload(
            train, remote, transfers, events, release_hosts=held.aclose, continues=lambda: changes.is_pending
        )


async def _run_controller(
    plan: RunPlan,
    program: ProgramState,
    events: EventLog,
    changes: SizeChanges,
    hosts: MeshLauncher,
    transfers: BucketTransfers | None = None,
    on_abort: Callable[[], None] = lambda: None,
) -> None:
    """Train to the end; raises RunFailed or Interrupted. ``on_abort`` is called if a signal stops the run at once."""
    from monarch_titan.replica.cluster import MonarchCluster

    config = plan.config
    folder = plan.folder
    checkpoint = plan.checkpoint
    monarch = config.monarch
    checkpoints_enabled = installed.titan_options(config).checkpoints
    preload = monarch.fork_server is not False
    changes.sources = changes.sources or freeze(config)
    async with MonarchCluster(config, program, changes.sources, folder, hosts, events, preload=preload) as cluster:
        injector = FaultInjector(monarch.faults, events, hosts.signal, resumed=checkpoint.step)
        events.react(injector)
        checkpoints = RunCheckpoints(config, plan.saved, checkpoint, events, cluster.update_config)
        controller = build_controller(cluster, config, checkpoints, events, hosts.shortage, plan.trained_seconds)
        if plan.saved.remote is not None:
            # Without a new checkpoint, so that the same command can still follow the bucket.
            plan.saved.remote.on_refusal = controller.ending.fail
        hosts.be_patient_if(lambda: controller.patience.has_trained or changes.may_wait_for_hosts)
        if changes.replicas and changes.replicas != monarch.num_replicas:
            with contextlib.suppress(requests.RequestRefused):  # none of them has saved the checkpoint
                controller.scale(min(changes.replicas, monarch.data_shards), reason="as before the change of size")
        stop_command = changes.stop
        events.react(saves := SaveProgress(has_bucket=transfers is not None))
        handle = functools.partial(_handle_request, controller, stop_command, saves if plan.saved.saves else None)
        time_limit = asyncio.create_task(_end_before_time_limit(plan, controller))
        background = [
            time_limit,
            asyncio.create_task(requests.serve(folder, handle)),
            asyncio.create_task(injector.inject_at_random()),
            asyncio.create_task(_rotate_logs(plan)),
        ]
        training = (
            controller.run() if transfers is None else alongside(controller.run(), checkpoints.download(transfers))
        )
        run = asyncio.create_task(alongside(training, cluster.forward_reports(controller.receive)))

        async def change_size() -> None:
            if not await changes.until_change(config, controller, events):
                run.cancel()

        background.append(asyncio.create_task(change_size()))

        def save_and_stop(received: signal.Signals) -> bool:
            """Request a final checkpoint after the first signal. Return False if there can be none."""
            if not checkpoints_enabled:
                return False
            return controller.end(STOP_COMMAND if stop_command.is_set() else received.name)

        try:
            if stop_command.is_set():  # between two starts
                await cancel(run)
                raise Interrupted(signal.SIGTERM)
            await _until_end(run, save_and_stop, changes)
            if time_limit.done() and time_limit.result():
                raise Interrupted(signal.SIGTERM, TIME_LIMIT)
            changes.is_pending &= run.cancelled() or controller.ending.is_interrupted  # or it was the last step
        except RunFailed as failure:
            if (kept := changes.go_back(str(failure), has_tried=not changes.is_pending)) is None:
                changes.is_pending = False
                _store_failure(plan, controller.ending.verdict, str(failure))
                raise
            events(kept)
        except Interrupted as interrupted:
            if run.cancelled():
                on_abort()
            if stop_command.is_set():
                interrupted.args = (STOP_COMMAND,)
                if plan.is_kubernetes_job:
                    interrupted.exit_code = 0  # after any other code, the Job would restart the run
            elif checkpoints_enabled and await _is_time_limit(plan, interrupted):
                hosts.keep_jobs()
            raise
        finally:
            for task in background:
                task.cancel()
        if changes.is_pending:
            hosts.keep_jobs(same_process=True)


async def _until_end(run: asyncio.Task[None], end: Callable[[signal.Signals], bool], changes: SizeChanges) -> None:
    """Await the training, which a change of size cancels if no replica has anything to save."""
    try:
        await interruptible(run, end)
    except asyncio.CancelledError:
        if not (changes.is_pending and run.cancelled()):
            raise


def _store_failure(plan: RunPlan, verdict: FatalFailure | None, reason: str) -> None:
    """Store the failure that has ended the run, if the next start may meet it again."""
    if verdict is not None and (place := verdict.place):
        is_repeated = plan.last_failure is not None and plan.last_failure.place == place
        failure = LastFailure(reason=reason, place=place, is_repeated=is_repeated, job=plan.job, time=time.time())
        failure.write(plan.saved.folder.last_failure)


def build_controller(
    cluster: ClusterHandle,
    config: MonarchTrainer.Config,
    checkpoints: RunCheckpoints,
    log: Callable[[Event], None],
    shortage: HostShortage | None = None,
    trained_seconds: float = 0.0,
) -> Controller:
    """Return the controller of a run that starts from ``checkpoints.first``."""
    monarch = config.monarch
    options = installed.titan_options(config)
    first = checkpoints.first
    # With load_only, nothing is saved, so a restart repeats the whole run. Only a run with one replica does that.
    restarts = not options.load_only or monarch.num_replicas == 1
    all_replicas = set(range(monarch.data_shards))  # there is one shard for each possible replica
    without_checkpoint = all_replicas - set(first.replicas) if first.step else set()
    return Controller(
        cluster,
        num_replicas=monarch.num_replicas,
        replicas_needed=monarch.replicas_needed,
        ranks_per_replica=monarch.ranks_per_replica,
        policy=monarch.recovery.load_policy(),
        log=log,
        outer_steps=config.fault_tolerance.enable,
        load_step=first.step or None,
        checkpoints=checkpoints if options.checkpoints else None,
        restarts=restarts,
        downloaded=checkpoints.downloaded,
        start=checkpoints.start,
        without_state=without_checkpoint,
        heirs=first.heirs,
        spares=monarch.spares,
        hosted_lighthouse=monarch.scheduler != "local",
        max_replicas=monarch.data_shards,
        ledger=checkpoints.ledger(first),
        skip_data=monarch.skip_data,
        shortage=shortage,
        trained_seconds=trained_seconds,
        end_callbacks=[path_of(each) for each in overriding(monarch.callbacks, "on_end")],
    )


async def _rotate_logs(plan: RunPlan) -> None:
    """Limit the logs of the controller and the hosts. Never returns."""

    def rotate() -> None:
        with contextlib.suppress(OSError):  # the folder may be temporarily unreachable
            for log in plan.saved.folder.shared_logs():
                rotate_shared(log, plan.config.monarch.log_megabytes * 10**6)

    while True:
        await run_in_thread(rotate)
        await asyncio.sleep(ROTATION_SECONDS)


async def _end_before_time_limit(plan: RunPlan, controller: Controller) -> bool:
    """End the run with a checkpoint before the controller's own job ends. Return whether the run is ending."""
    if not installed.titan_options(plan.config).checkpoints:
        return False
    if not await time_to_save(plan.seconds_left, plan.config.monarch.recovery.stall_timeout_seconds):
        return False
    return controller.end(TIME_LIMIT)


async def _is_time_limit(plan: RunPlan, interrupted: Interrupted) -> bool:
    """Return whether the run stops because the controller's job has reached its time limit.

    A SIGTERM or SIGUSR1 shortly before that limit counts too, because ``sbatch --signal`` sends one.
    """
    if str(interrupted) in (signal.SIGTERM.name, signal.SIGUSR1.name):
        with contextlib.suppress(TimeoutError):
            left = await asyncio.wait_for(plan.seconds_left(), TELL_SECONDS)
            return left is not None and left < LIMIT_SIGNAL_SECONDS
    return str(interrupted) == TIME_LIMIT


def _handle_request(
    controller: Controller, stop_command: threading.Event, saves: SaveProgress | None, request: dict[str, Any]
) -> str:
    """Execute a ``stop``, ``save`` or ``scale`` request and return a one-line reply."""
    if request.keys() & {"save", "saved_since"}:
        if saves is None:
            raise requests.RequestRefused(
                "the run saves no checkpoints: see checkpoint.enable and checkpoint.load_only."
            )
        return str(controller.save()) if "save" in request else saves.answer(request["saved_since"])
    if request.get("stop"):
        stop_command.set()
        terminate()
        return "the run is stopping; repeat the command to stop it immediately"
    return controller.scale(request["replicas"], reason="monarch-titan scale")
