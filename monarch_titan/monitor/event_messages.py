"""The wording of events: the lines that the terminal, the report and the dashboard show.

To give an event a line in all three, add a case to :func:`notes_on`. If the event also changes the state of the run,
add one to ``RunState._apply``. Routine events, such as steps, get no line: each view shows progress its own way.
"""

from __future__ import annotations

import copy
import math
import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from monarch_titan.control import events
from monarch_titan.monitor import repeated_failures
from monarch_titan.monitor.formats import duration, first_line, spaced
from monarch_titan.monitor.host_states import UNUSABLE
from monarch_titan.monitor.outliers import DISCARDING, is_refused
from monarch_titan.monitor.replica_summary import AFTER_FAILURE, ALIVE, FailureSummary, ReplicaStatus, ReplicaSummary
from monarch_titan.monitor.run_state import RunState
from monarch_titan.monitor.trained_data import LONG_IDLE_STEPS
from monarch_titan.runtime import stop_signals
from monarch_titan.runtime.plurals import plural

MAX_ROW_NOTES = 10
"""Number of skipped rows that get their own note. Further rows are only counted."""

MAX_HOST_NAMES = 4

QUIET_WINDOWS = 20
"""A replica that ends a window early gets no note if it has done so within this many windows before."""

SLOW_CPU_TOKENS = 1024
"""Tokens per step and rank that take seconds on a CPU, even with the smallest models."""

SOURCE_LABELS = {
    "own copy": "its in-memory checkpoint",
    "peer's copy": "a peer's in-memory checkpoint",
    "peer": "a peer's snapshot",
}
"""Labels of skipped sources, where they differ from the names in ``SourceUsed``."""

MISSED = "missed an outer step, so its steps in that window are dropped; it"

LOST_MEMBER = re.compile(f"{events.MEMBER_LOST}|Connection (closed|reset) by peer")
"""The errors of a replica whose peer is gone. Gloo's go on for lines, and the peer's own failure gives the cause."""

REPEAT_TO_STOP = "; repeat to stop without saving"

MOST_RANKS_IDLE = (
    f"most ranks have had no data for {LONG_IDLE_STEPS} steps, while the others finish theirs: the data is "
    "too small to be divided evenly, so use fewer ranks"
)

DATA_LEFT = "and some is left: only local_text can pad a step that other ranks or batches cannot fill"

MAX_VALIDATION_NOTES = 3
"""Different reasons for skipping a validation that get a line."""

SLOW_CAUSES = {"user code": " in callbacks, logging or validation", "saving": " in checkpoints, on disk or in memory"}

OUTLIER_ACTIONS = {
    "left out": "its update is left out",
    "window dropped": "the window is dropped",
    "none": 'not left out, because monarch.recovery.outliers is "report"',
    "window undone": "the window is undone, and its batches are trained again",
    "trained": "the window stays in the weights",
    "differs": "it is still averaged in",
    "restored": "the global parameters are saved instead, and no window is lost",
}

CLEARED_CAUSES = {
    "hosts": "the data was not the cause",
    "data": "its statistics were similar, so the data was the cause",
    "unknown": "it may have been an ordinary spike, so no host is blamed",
}

Kind = Literal["bad", "warning", "good", "info"]
"""Sets the colour of a line. The report leaves out ``info``."""

Lines = Iterator[tuple[Kind, str]]


@dataclass(frozen=True, kw_only=True, slots=True)
class RunNote:
    """A message for the user, ``seconds`` after the start of the run."""

    seconds: float
    kind: Kind
    text: str
    time: float = 0.0
    """The same moment in seconds since the epoch."""


def notes_on(event: events.Event, run: RunState) -> Lines:
    """Yield the lines for an event. ``run`` is the state before the event."""
    if run.outage is not None and run.hours.ends_outage(event):
        yield "good", f"training continues after an outage of {duration(event.time - run.outage.time)}"
    if isinstance(event, events.Step | events.StepPadded) and run.trained.idles_long_at(event.step):
        yield "warning", MOST_RANKS_IDLE
    match event:
        # Training
        case events.Step():
            if not math.isfinite(event.loss) and math.isfinite(_replica(run, event.replica).loss or 0.0):
                yield "bad", f"replica {event.replica} loss is {event.loss} at step {event.step}"
        case events.OuterStep():
            yield from _outer_step(event, run)
        case events.RowsLeftOut():
            new = [why for row, why in zip(event.rows, event.why, strict=False) if row not in run.skipped_rows]
            for why in new[: max(0, MAX_ROW_NOTES - run.rows_left_out)]:
                yield "warning", f"skipped in the data: {why}"
        case events.DataWarning() if not (run.started and any(event.reason in note for note in run.started.notes)):
            yield "warning", f"data: {event.reason}, as in {event.where}"
        case events.DataLeft() if not run.trained.has_left_data:
            yield "warning", f"the data of replica {event.replica} has ended, {DATA_LEFT}"
        case events.ValidationSkipped() if event.error or not event.is_share:
            known = set(run.skipped_validations.values())
            if event.error not in known and len(known) < MAX_VALIDATION_NOTES:
                reason = f"cannot be read: {event.error}" if event.error else "has no token to predict"
                yield "bad", f"replica {event.replica} skips the validation of step {event.step}, whose data {reason}"
        case events.ReplicasDiffer():
            wrong = f"{'replica' if len(event.wrong) == 1 else 'replicas'} {', '.join(map(str, event.wrong))}"
            action = f"restarting {wrong}" if event.right else "cannot tell which is correct"
            what = f"in their {event.what or 'state'} after outer step {event.outer_step}"
            yield "bad", f"replicas differ {what}: {action}"
        case events.OutlierFound() if run.outliers.is_new(event):
            yield "bad" if event.action in (*DISCARDING, "restored") else "warning", outlier_line(event, run)
        case events.BatchesCleared():
            first = run.outliers.readers.get(event.shard)
            whose = {None: "an outlier's", event.replica: "its own"}.get(first, f"replica {first}'s")
            cause = CLEARED_CAUSES.get(event.cause, event.cause)
            yield "warning", f"replica {event.replica} has trained {whose} batches again: {cause}"
        case events.BatchesSkipped() if run.outliers.is_new(event):
            batches = f"{plural(event.batches, 'batch')} of shard {event.shard}"
            places = "; ".join(event.places) or f"from batch {event.first_batch}"
            yield "warning", f"skipped {batches} ({event.reason}): {places}"
        case events.ReplicaSlow():
            spent = f"{event.seconds:.1f} s{SLOW_CAUSES.get(event.cause, '')}"
            times = f"{spent} for outer step {event.outer_step}, the others {event.others:.1f} s"
            yield "warning", f"replica {event.replica} is slow: {times}"

        # The start and the end of the run
        case events.RunStarted():
            for text in event.notes:
                yield "info", text
            for text in event.warnings:
                yield "warning", text
        case events.Resumed():
            yield from _resumed(event, run)
        case events.RunEnding():
            action = "saving and stopping after the current step"
            if event.reason in (events.CODE_FAILS, events.DATA_FAILS):
                action = "saving what is healthy, and stopping"
            elif event.reason == events.SIZE_CHANGES:
                return
            elif event.reason not in (events.TOO_FEW_REPLICAS, *(number.name for number in stop_signals.NOTICES)):
                action += REPEAT_TO_STOP
            yield "warning", f"{event.reason}: {action}"
        case events.RunFinished():
            if event.status == "succeeded" and run.resumed < run.step < run.steps and not run.data_ended:
                who = "a callback or the trainer" + (", or out of data" if len(run.replicas) == 1 else "")
                yield "good", f"stopped early at step {run.step} of {run.steps} (requested by {who})"
            reason = f": {first_line(event.reason)}" if event.reason else ""
            kinds: dict[str, Kind] = {"succeeded": "good", "interrupted": "warning"}
            yield kinds.get(event.status, "bad"), f"run {event.status} after {event.seconds:.1f} s{reason}"

        # Smaller replicas during a repair
        case events.HostsIdle():
            option = f"monarch.min_hosts_per_replica = {event.hosts_per_replica}, if monarch-titan validate accepts it"
            idle = f"{event.healthy_hosts - event.training_now} of {event.healthy_hosts} healthy hosts are idle"
            yield "warning", f"{idle}; {event.training_hosts - event.training_now} more would train with {option}"
        case events.SizeChanged():
            gain = f"{plural(event.training_hosts - event.training_now, 'more host')} can train"
            yield "warning", f"each replica changes from {event.from_hosts} to {event.hosts_per_replica} hosts: {gain}"
        case events.SizeKept():
            yield "warning", event.describe()

        # Replicas that come and go
        case events.ReplicaStarted():
            yield from _replica_started(event, run)
        case events.ReplicaFinished():
            where = (
                f"replica {event.replica} {'stopped' if event.step < run.steps else 'finished'} at step {event.step}"
            )
            yield "info", f"{where}, waiting for its peers" if len(run.replicas) > 1 else where
        case events.ReplicaReplaced():
            speed = f"{event.speed:.0%} of its peers' speed, slow for {event.windows} windows in a row"
            yield "warning", f"{_replica(run, event.replica).name_with_hosts} runs at {speed}; replacing it"
        case events.ReplicaLeft():
            why = ": moving to new hosts before the time limit" if event.moves else ""
            yield "good", f"replica {event.replica} has left{why}"
        case events.Scaled():
            yield "good", f"scaled from {event.from_replicas} to {event.to_replicas} replicas ({event.reason})"

        # Failures
        case events.FaultInjected():
            process = "actor" if event.rank is None else f"rank {event.rank}"
            target = "the lighthouse" if event.replica is None else f"replica {event.replica} {process}"
            yield "warning", f"fault injected: {event.signal} to {target} (pid {event.pid}) at step {event.step}"
        case events.ReplicaFailed():
            yield "bad", _replica_failed(event, run)
            if run.is_first_repeat(event):
                yield "bad", repeated_failures.warning(event, len(run.replicas))
        case events.RepeatEnded(outcome="trained"):
            yield "good", f"{event.place} has been trained after all"
        case events.RepeatEnded(outcome="untrained"):
            cause = f": {first_line(run.repeats[event.place].cause)}" if event.place in run.repeats else ""
            yield "bad", f"all steps are trained, but no replica has got past {event.place}{cause}"
        case events.ReplicaLost():
            after = f"{plural(event.failures, 'failure')}: {first_line(event.cause)}"
            yield "bad", f"replica {event.replica} lost after {after}"
        case events.OnEndMissed():
            yield "bad", f"{missed_on_end(event)}; the callbacks with that method: {', '.join(event.callbacks)}"
        case events.SpareFailed():
            action = "giving up" if event.action == "give up" else "starting another"
            log = f", log: {event.log}" if event.log else ""
            yield "bad", f"spare {event.spare} failed: {first_line(event.cause)}; {action}{log}"
        case events.LighthouseFailed():
            yield "bad", f"lighthouse failed: {first_line(event.cause)}; restarting it"
        case events.WriteFailed():
            yield "bad", _write_failed(event)
        case events.ExportRefused():
            text = f"replica {event.replica} saves its model in PyTorch's format and not for transformers"
            yield "bad", f"{text}: {event.reason}"
        case events.ObserverFailed(continues=True):
            yield "warning", event.error
        case events.ObserverFailed():
            yield "bad", f"{event.observer} is disabled: {event.error}; training continues"

        # Recovery
        case events.ReplicaRejoined() if _replica(run, event.replica).state in ALIVE:
            how = "restored its in-memory checkpoint" if event.source is None else "healed from its peers"
            yield "good", _return(event, _replica(run, event.replica), how)
        case events.SourceUsed() if run.is_back_at_once(event):
            yield "good", _source(event, event.step)
        case events.CopyRestored() if _replica(run, event.replica).source is None:
            yield "info", f"replica {event.replica} loaded its in-memory checkpoint of step {event.step}"
        case events.Restarted():
            source = "the in-memory checkpoints" if event.source == "copies" else "the checkpoint"
            where = f"{source} of step {event.step}" if event.step else "step 0 (no checkpoint yet)"
            yield "warning", f"no replica has the current training state: restarting from {where}"
        case events.LighthouseStarted() if run.lighthouse_failures:
            yield "good", f"lighthouse is back at {event.address}"
        case events.CopiesOff() if not run.copies_off:  # the other replicas have the same needs
            yield "warning", f"in-memory checkpoints are off for replica {event.replica}: {event.reason}"
        case events.TransportLimited() if event.reason not in run.transport_limits:
            yield "warning", f"replica {event.replica} cannot use RDMA: {event.reason}"
        case events.CheckpointDamaged():
            yield "warning", f"checkpoint not used: {event.reason}"

        # The bucket
        case events.DownloadStarted():
            yield "info", f"downloading {event.url}, {event.bytes / 2**20:,.1f} MiB"
        case events.DownloadFailed():
            yield "bad", f"{event.url} cannot be downloaded: {event.error}; retrying"
        case events.CheckpointDownloaded():
            yield "info", f"step {event.step} was downloaded in {event.seconds:.1f} s"
        case events.BucketNotFreed():
            yield "warning", f"keep_latest_k frees no space in {event.url}: {event.reason}"
        case events.CheckpointUploaded():
            cost = f"{event.bytes / 2**20:,.1f} MiB in {event.seconds:.1f} s"
            yield "info", f"checkpoint of step {event.step} uploaded to {event.url}: {cost}"
        case events.UploadFailed():
            yield "bad", f"checkpoints are not reaching {event.url}: {event.error}; retrying, training is not affected"
        case events.UploadsRecovered():
            yield "good", f"checkpoints reach {event.url} again after {event.seconds:.0f} s"
        case events.UploadAwaited():
            yield "info", f"waiting until {event.url} has the last checkpoint; Ctrl-C stops without it"

        # Hosts
        case events.HostsAwaited():
            yield "info", _hosts_awaited(event, run)
        case events.HostsChanged():
            yield from _hosts_changed(event, run)
        case events.OutageBegan():
            limit = duration(event.limit_seconds)
            yield "bad", f"no replica can train: {first_line(event.reason)}; waiting for up to {limit}"
        case events.JobsKept():
            jobs = f"{plural(len(event.numbers), 'job')} for up to {duration(event.seconds)}"
            yield "warning", f"keeping {jobs}, until the run starts again: {' '.join(event.numbers)}"
        case events.HostsLent():
            gpus = ", ".join(dict.fromkeys(filter(None, event.devices))) or "no GPU reported"
            hosts = event.hosts[0] if len(event.hosts) == 1 else plural(len(event.hosts), "host")
            job = f" (job {event.number})" if event.number else ""
            yield "info", f"{spaced(event.job)} runs on {hosts}{job}: {gpus}"
        case events.HostsLeftOut():
            hosts = f"{' and '.join(event.hosts)} {'is' if len(event.hosts) == 1 else 'are'}"
            yield "bad", f"{hosts} excluded: {event.reason}"
        case events.JobsAwaited():
            yield "info", f"waiting for the scheduler to cancel {plural(len(event.numbers), 'job')}"
        case events.JobNotCancelled():
            yield "warning", event.describe()
        case events.GpusIdle():
            idle = f"{event.gpus - event.ranks} of the {event.gpus} GPUs of {event.host}"
            yield "warning", f"no rank uses {idle}: raise monarch.procs_per_host"
        case events.RdmaUnusable():
            yield "warning", f"{', '.join(event.hosts)}: {event.reason}"
        case events.FallbackUsed() if event.subject not in run.fallbacks:  # most hosts of a cluster are alike
            yield "warning", f"{', '.join(event.hosts)}: {event.reason}"
        case events.CodeWarning():
            yield "warning", event.reason
        case events.ControllerCutOff():
            action = f"replicas keep training without the controller for up to {event.timeout_seconds:g} s"
            yield "warning", f"{event.silent} of {plural(event.hosts, 'host')} unreachable: {action}"
        case events.ControllerReconnected():
            yield "good", f"hosts are reachable again after {event.seconds:.0f} s"


def _replica(run: RunState, number: int) -> ReplicaSummary:
    return run.replicas.get(number) or ReplicaSummary(replica=number)


def outlier_line(event: events.OutlierFound, run: RunState) -> str:
    """Describe an outlier: its statistics, what the run has done, and what the user can do."""
    statistics = ", ".join(
        f"{name.replace('_', ' ')} {value:.3g} (limit {event.limits[name]:.3g})" for name, value in event.values.items()
    )
    replica = _replica(run, event.replica).name_with_hosts
    found = f"at step {event.step}: {statistics}; {OUTLIER_ACTIONS.get(event.action, event.action)}"
    if event.action == "differs":
        advice = f"Check its hosts and shard {event.shard}"
        return f"{replica} has differed from its peers for several windows {found}. {advice}"
    line = f"spike in all replicas {found}" if event.in_all else f"{replica} is an outlier {found}"
    if event.checkpoint:
        line += f". The checkpoint of step {event.checkpoint} is kept until the loss has returned"
        line += f". To go back, stop the run and start it with {skip_option(event.checkpoint, event.step)}"
    return line


def missed_on_end(event: events.OnEndMissed) -> str:
    noun = "replicas" if len(event.replicas) > 1 else "replica"
    return f"on_end has not finished in {noun} {', '.join(map(str, event.replicas))}"


def skip_option(checkpoint: int, step: int) -> str:
    """Return the argument that goes back to a checkpoint and skips the data up to ``step``. It is one shell word."""
    return f"'monarch.skip_data=[{checkpoint},{step - checkpoint}]'"


def _outer_step(event: events.OuterStep, run: RunState) -> Lines:
    replica = _replica(run, event.replica)
    if is_refused(event):  # the sum is repeated, and no work is lost
        return
    if not event.committed:
        yield from _not_committed(event, run)
        return
    if event.steps_cut and (replica.last_cut is None or event.outer_step > replica.last_cut + QUIET_WINDOWS):
        early = plural(event.steps_cut, "step") + " early"
        yield "warning", f"{replica.name_with_hosts} is slow and ended its window {early}"
    # If a replica has healed without a restart, its peers did not wait for it.
    missed = (replica.outer_steps or replica.failures) and event.outer_step > replica.outer_step + 1
    if missed and replica.healed and not (replica.source or replica.open_failures or run.method == "none"):
        yield "good", _return(event, replica, f"{MISSED} healed from its peers")
    elif replica.state in ALIVE and (replica.source is not None or replica.healed or replica.open_failures):
        yield "good", _return(event, replica, "healed from its peers" if replica.healed else "rejoined")
    if event.made_up:
        yield from _make_up(event, run)


def _not_committed(event: events.OuterStep, run: RunState) -> Lines:
    if event.replica >= run.planned_replicas:  # it leaves, after a scale
        return
    why = first_line(event.error or "")
    if LOST_MEMBER.search(why):
        has_scaled_down = len(run.replicas) > run.planned_replicas
        if has_scaled_down and not any(each.open_failures for each in run.replicas.values()):
            why = "a replica has left the quorum"
        elif why != events.MEMBER_LOST:
            why = "the connection to another replica broke"
    subject = f"outer step {event.outer_step + 1} at step {event.step}"
    yield "warning", f"replica {event.replica} did not commit {subject}" + (f": {why}" if why else "")


def _make_up(event: events.OuterStep, run: RunState) -> Lines:
    """Yield a line for the first of a series. A synchronous run that lacks replicas, hosts or data repeats often."""
    last = run.last_make_up
    with_data = event.participants - len(run.trained.idle_replicas)
    is_short = with_data < run.planned_replicas or bool(run.started and run.started.planned_step_tokens)
    is_series = last is not None and last.participants == event.participants and is_short
    if last is not None and event.outer_step <= last.outer_step + (QUIET_WINDOWS if is_series else 0):
        return
    after = copy.copy(run)
    after.step = event.step
    after.added_steps = event.added_steps
    after.last_make_up = event
    if event.added_steps > run.added_steps:
        line = f"the run trains on to step {after.steps}, to make up for missed steps"
    else:
        first = event.step + 1
        steps = f"steps {first} to {event.step + event.made_up} come" if event.made_up > 1 else f"step {first} comes"
        line = f"{steps} again with new data, to make up for missed steps"
    if (idle := run.trained.idle_replicas) and event.participants >= run.planned_replicas:
        line += f" of {plural(len(idle), 'replica')} without data"
    if (seconds := after.remaining_seconds(event.time)) is not None:
        line += f"; {run.remaining_qualifier} {duration(seconds)} to go"
    if event.participants < run.planned_replicas and run.started is not None:
        scale = f"monarch-titan scale {shlex.quote(run.started.dump_folder)} {event.participants}"
        line += f" with {event.participants} of {run.planned_replicas} replicas. To train fewer tokens instead: {scale}"
    yield "info", line


def _resumed(event: events.Resumed, run: RunState) -> Lines:
    for line in event.ignored:
        yield "warning", f"checkpoint not used: {line}"
    if not event.step:
        yield "warning", "no checkpoint can be used, training starts from scratch"
        return
    yield "info", f"resumed from the checkpoints of step {event.step}, outer step {event.outer_step}"
    for line in event.notes:
        yield "warning", line


def _replica_started(event: events.ReplicaStarted, run: RunState) -> Lines:
    first = not any(replica.attempts for replica in run.replicas.values())
    if first and run.started is not None and (tokens := run.started.rank_tokens):  # the first step may take minutes
        total = tokens * run.started.ranks_per_replica * run.started.num_replicas
        slow = run.started.device == "cpu" and tokens >= SLOW_CPU_TOKENS
        hint = "; on a CPU, a smaller training.local_batch_size or training.seq_len makes it faster" if slow else ""
        yield "info", f"training started, {total:,} tokens per step of all replicas, {tokens:,} per rank{hint}"
    if event.spare is not None:
        yield "good", f"spare {event.spare} replaces replica {event.replica}"


def _replica_failed(event: events.ReplicaFailed, run: RunState) -> str:
    process = f"replica {event.replica}" + ("" if event.rank is None else f" rank {event.rank}")
    if event.rank is not None and len({host for each in run.replicas.values() for host in each.hosts}) > 1:
        process += f" on {_replica(run, event.replica).hosts[event.rank]}"
    state = AFTER_FAILURE.get(event.action, ReplicaStatus.RESPAWNING)
    action = "giving up" if state is ReplicaStatus.LOST else state.value
    if event.awaits_peer:
        action += " once a peer has tried that batch"
    log = f", log: {event.log}" if event.log else ""
    return f"{process} failed at step {event.step}: {first_line(event.cause)}; {action}{log}"


def _write_failed(event: events.WriteFailed) -> str:
    subject = "events.jsonl"
    action = "training continues, its events are kept in memory"
    if event.replica is not None:
        unwritten = f"checkpoint of step {event.step}" if event.step else "metrics"
        it = "it" if event.step else "them"
        action = "retrying" if event.again else f"training continues without {it}"
        subject = f"replica {event.replica}'s {unwritten}"
    return f"{subject} could not be written: {event.error}; {action}"


def _return(event: events.OuterStep | events.ReplicaRejoined, replica: ReplicaSummary, how: str) -> str:
    """Describe the return of a replica with this event. A known source replaces ``how``."""
    failures = replica.open_failures
    after = f", {failures[0].recovery_phrase(event.time)}" if failures else ""
    if replica.source is not None:
        return _source(replica.source, event.step, after)
    return f"replica {event.replica} {how} at step {event.step}{after}"


def _source(used: events.SourceUsed, step: int, after: str = "") -> str:
    """Describe a return at ``step``: its source, the recovery time ``after``, and why no better source was used."""
    older = "" if used.step == step else f" (of step {used.step})"
    action = "resumed" if used.step == step else "rejoined"
    how = {
        "own copy": f"restored its in-memory checkpoint{older}",
        "peer's copy": f"healed from replica {used.peer}'s in-memory checkpoint{older}",
        "peer": f"healed from replica {used.peer}'s snapshot{older}",
        "outer step": "healed from its peers in an outer step",
        "checkpoint": f"loaded the checkpoint of step {used.step} and {action}",
        "initial state": f"loaded the initial state and {action}",
    }.get(used.source, f"recovered from {used.source}")
    over = f" over {used.transport}" if used.transport in ("rdma", "tcp") else ""
    if events.OWN_STATE in used.passed_over:
        return f"replica {used.replica} {MISSED} {how}{over} at step {step}"
    skipped = ", ".join(f"{SOURCE_LABELS.get(source, source)} ({why})" for source, why in used.passed_over.items())
    return f"replica {used.replica} {how}{over} at step {step}{after}" + (f"; skipped {skipped}" if skipped else "")


def _hosts_awaited(event: events.HostsAwaited, run: RunState) -> str:
    subject = f"{spaced(event.job)} is waiting for hosts"
    if event.job == "extra":
        subject = "waiting for an extra host"
    elif any(
        event.job == f"replica{number}" and each.state is ReplicaStatus.TRAINING
        for number, each in run.replicas.items()
    ):
        subject = f"{spaced(event.job)} keeps training and waits for its next hosts"
    job = f" (job {event.number})" if event.number else ""
    return f"{subject}{job}: {event.reason}"


def _hosts_changed(event: events.HostsChanged, run: RunState) -> Lines:
    before = {name: run.hosts.state_of(name) for name in event.hosts}
    if event.state == "down" and (gone := [name for name, state in before.items() if state != "down"]):
        reason = f": {first_line(event.reason)}" if event.reason else ""
        yield "bad", f"{_hosts_are(gone)} down{reason}"
    if event.state in ("free", "lent") and (back := [name for name, state in before.items() if state in UNUSABLE]):
        since = min(run.hosts.by_name[name].since for name in back)
        yield "good", f"{_hosts_are(back)} usable again after {duration(event.time - since)}"


def _hosts_are(names: list[str]) -> str:
    more = f" and {len(names) - MAX_HOST_NAMES:,} more" if len(names) > MAX_HOST_NAMES else ""
    return f"{', '.join(names[:MAX_HOST_NAMES])}{more} {'is' if len(names) == 1 else 'are'}"


def paragraph(failure: FailureSummary, summary: RunState, *, earlier: bool = False) -> str:
    """Describe a failure in prose: its location and cause, the peers' next commit, and the recovery time.

    Args:
        summary: the start of the run during which the failure occurred.
        earlier: whether the run was resumed after that start.
    """
    event = failure.event
    subject = f"Replica {event.replica}" + ("" if event.rank is None else f" rank {event.rank}")
    when = f"{summary.seconds_at(event.time):.1f} s into {'an earlier start of the run' if earlier else 'the run'}"
    sentences = [f"{subject} failed {when}, at step {event.step}: {failure.cause}."]
    if failure.injected:
        sentences.append(f"The fault was injected {event.time - failure.since:.1f} s earlier.")
    if failure.peers is not None:
        after = failure.peers.time - event.time
        peers = f"{failure.peers.participants} replicas" if failure.peers.participants > 1 else "one replica"
        sentences.append(f"Outer step {failure.peers.outer_step} was committed {after:.1f} s later, by {peers}.")
    elif len(summary.replicas) > 1:
        sentences.append("No other replica committed an outer step after it.")
    if failure.started is not None:
        sentences.append(f"Its processes were up again after {failure.started - event.time:.1f} s.")
    if failure.back is not None:
        sentences.append(f"It was {failure.recovery_phrase(failure.back)}.")
    elif event.action == "give up":
        sentences.append("The controller gave up on it.")
    elif summary.is_running and not earlier:
        sentences.append("It is not back yet.")
    else:
        sentences.append(f"It was not back when {'that start' if earlier else 'the run'} ended.")
    return " ".join(sentences)
