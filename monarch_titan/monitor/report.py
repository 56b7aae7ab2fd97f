"""The report at the end of a run: replicas, failures, outcome, files, and the command that resumes it."""

from __future__ import annotations

import contextlib
import copy
import re
import shlex
import sys
import time
from collections.abc import Callable
from pathlib import Path

from rich.console import Console
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.resume_choice import newest as newest_checkpoint
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import read_manifests
from monarch_titan.control.events import Event
from monarch_titan.control.folder import requests
from monarch_titan.errors import ConfigError
from monarch_titan.monitor.event_file import EventFile
from monarch_titan.monitor.event_messages import REPEAT_TO_STOP, RunNote, missed_on_end, paragraph, skip_option
from monarch_titan.monitor.formats import duration, loss_text
from monarch_titan.monitor.replica_summary import FailureSummary, ReplicaStatus, ReplicaSummary
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.monitor.terminal import STATE_STYLES, clock_text, headline, note_line
from monarch_titan.monitor.trained_lines import (
    MAX_EARLIER_BYTES,
    data_line,
    source_lines,
    token_lines,
    trained_steps,
)
from monarch_titan.resume.read_only import find_run
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.plurals import plural
from monarch_titan.runtime.shared_files import UnreadablePath
from monarch_titan.stored.config import config_text, read_config, without_version
from monarch_titan.titan.configuration.stored_options import overrides_to_resume, target_step

FILES = {
    "config.toml": "the configuration it ran with",
    "events.jsonl": "all events, one per line",
    "hosts": "output of the hosts' jobs",
    "replica_<i>/rank_<r>.log": "output of rank r of replica i",
    "replica_<i>/checkpoint": "checkpoints, one folder per step",
    "replica_<i>/model": "the weights at each stop and at the end",
    "tb": "for TensorBoard",
    "wandb": "for W&B",
    "controller.log": "output of the controller",
}
VERDICT_STYLES = {"succeeded": "bold green", "failed": "bold red"}

MAX_FAILURES_SHOWN = 5
"""The report shows this many failures of earlier starts of the run, the newest ones."""
MAX_NOTES = 6
"""The short report shows this many notes of this start, the newest ones."""

MAX_EARLIER_HOSTS = 20
"""Limit on the hosts that have failed, but are no longer bad or down."""


def report(run_dir: Path, console: Console) -> int:
    """Print the report of the last run in a dump folder. Returns the exit code: 2 when there is none, else 0."""
    summary = RunSummary()
    try:
        read_run(run_dir, summary, summary)
    except ConfigError as error:
        print(f"monarch-titan: error: {error}", file=sys.stderr)
        return 2
    print_report(console, summary, run_dir, whole=True)
    return 0


def read_run(run_dir: Path, fold: Callable[[Event], None], summary: RunSummary) -> None:
    """Give all events of a folder to ``fold``, which keeps ``summary``. Raises ConfigError if there is no run."""
    path = RunFolder(run_dir).events
    try:
        # This comes first, or a run that ends in between would seem killed.
        summary.is_alive = shared_files.exists(path) and requests.liveness(run_dir)
        with contextlib.closing(EventFile(path)) as file:
            for event in file.rest():
                fold(event)
    except UnreadablePath:
        raise
    except OSError as error:
        raise ConfigError(f"RUN_DIR must be the dump folder of a run: {path}: {error.strerror}.") from error
    if summary.started is None:
        raise ConfigError(f"{path} holds no run: it has no run_started event in UTF-8.")


def print_report(console: Console, summary: RunSummary, dump_folder: Path | str, *, whole: bool = False) -> None:
    """Print the report of a run, fitted to the width of the console. Unless ``whole``, it has only the newest notes."""
    all_starts = _with_earlier_starts(summary, Path(dump_folder))
    console.print()
    if summary.started is not None:
        console.print(Text(headline(summary), style="bold"))
    console.print(_replicas(all_starts))
    for replica in (each for each in summary.replicas.values() if each.windows_cut):
        windows = plural(replica.windows_cut, "window")
        steps = plural(replica.steps_cut, "step")
        console.print(f"Replica {replica.replica} was slow and ended {windows} early, by {steps} in all.")
    notes = [note for start in summary.command_starts for note in start.notes if note.kind != "info"]
    if summary.finished is not None:
        notes.pop()  # the last note is the verdict, which is printed separately
    news = [note for note in notes if whole or not note.text.endswith(REPEAT_TO_STOP)]  # the verdict names the stop
    if whole or not news:
        console.print()
    if news:
        shown = news if whole else news[-MAX_NOTES:]
        more = (
            f": the last {len(shown)} of {len(notes)} lines of monarch-titan report" if len(shown) < len(news) else ""
        )
        console.print(Text(f"What happened{more}", style="bold"))
        for note in shown:
            console.print(note_line(note))
        if whole:
            console.print()
    print_failures(console, summary)
    if whole:
        _print_hosts(console, summary)
        _print_hours(console, summary)
    console.print(_verdict(all_starts))
    if summary.is_running:
        console.print(Text(_present(summary, time.time())))
    point = newest_checkpoint(find_run(Path(dump_folder)).all_checkpoints(), manifests_of=read_manifests)
    for line in token_lines(all_starts):
        console.print(Text(line), soft_wrap=True)
    for line in source_lines(point.record, point.step) if whole else ():
        console.print(Text(line), soft_wrap=True)
    if not whole and (hours := all_starts.all_hours().line):
        console.print(Text(hours))
    _print_resume_command(console, all_starts, Path(dump_folder), point)
    _print_way_back(console, summary, Path(dump_folder))
    if notes and not whole:  # so that what happened stays on the screen
        console.print(Text(f"Files in {dump_folder}; monarch-titan report lists them"), overflow="fold")
    else:
        console.print(Text(f"\nFiles in {dump_folder}", style="bold"), overflow="fold")
        console.print(_files(Path(dump_folder)))
    has_failed = summary.finished is not None and summary.finished.status == "failed"
    if not has_failed:  # if the replicas differ at the end, that model may be the wrong one
        _print_loading_code(console, Path(dump_folder))


def _with_earlier_starts(summary: RunSummary, run_dir: Path) -> RunSummary:
    """Return a summary with all its ``parts``, if that is quick. That of a live view has seen only the newest start."""
    if len(summary.parts) > 1:
        return summary
    summary = copy.copy(summary)
    with contextlib.suppress(OSError):
        path = RunFolder(run_dir).events
        if path.stat().st_size <= MAX_EARLIER_BYTES:
            summary.read_earlier_parts(path)
    return summary


def equal_models(summary: RunSummary) -> Text:
    """Say that the replicas' models are equal if the run has succeeded: the controller compares them before that."""
    finished = sum(replica.state is ReplicaStatus.FINISHED for replica in summary.replicas.values())
    if summary.status != "succeeded" or finished < 2:
        return Text()
    return Text(f"All {finished} replicas ended with the same model: their weights have equal hashes.\n", style="green")


def _print_hosts(console: Console, summary: RunSummary) -> None:
    if not summary.hosts.by_name:
        return
    console.print(Text(summary.hosts.headline or "Hosts: all released", style="bold"))
    troubled = summary.hosts.troubled()
    limit = sum(host.is_unusable for host in troubled) + MAX_EARLIER_HOSTS
    for host in troubled[:limit]:
        kind = "bad" if host.is_unusable else "info"
        note = RunNote(time=host.since, seconds=summary.seconds_at(host.since), kind=kind, text=str(host))
        console.print(note_line(note))
    if len(troubled) > limit:
        console.print(f"and {len(troubled) - limit:,} more in monarch-titan dashboard")
    console.print()


def _print_hours(console: Console, summary: RunSummary) -> None:
    hours = summary.all_hours()
    if not hours.total:
        return
    table = Table.grid(padding=(0, 2))
    table.add_column(no_wrap=True)
    table.add_column(justify="right", no_wrap=True)
    table.add_column(justify="right", no_wrap=True)
    for row in hours.rows():
        table.add_row(*row)
    console.print(Text(hours.title, style="bold"))
    console.print(table)
    console.print()


def _print_loading_code(console: Console, run_dir: Path) -> None:
    """Print the Python that loads the newest model that was exported for ``transformers``, if there is one."""
    if (newest := RunFolder(run_dir.absolute()).newest_export()) is not None:
        console.print(Text("\nLoad the model in Python", style="bold"))
        console.print(Text("from transformers import pipeline"), soft_wrap=True)
        console.print(Text(f"generate = pipeline('text-generation', {str(newest)!r})"), soft_wrap=True)


def _replicas(summary: RunSummary) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="bold")
    table.add_column("replica", justify="right")
    table.add_column("state")
    for name in ("attempts", "steps", "outer steps", "loss"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("failures", justify="right")
    table.add_column("recovery", justify="right", overflow="fold")
    steps = trained_steps(summary)
    for replica in sorted(summary.replicas.values(), key=lambda replica: replica.replica):
        failures = replica.failures
        recovery = _recovery(failures, summary) if failures else "-"
        table.add_row(*_cells(replica, summary, steps[replica.replica]), str(len(failures) or "-"), recovery)
    return table


def _cells(replica: ReplicaSummary, summary: RunSummary, steps: int) -> list[str | Text]:
    state = summary.state_text(replica)
    return [
        str(replica.replica),
        Text(state, style=STATE_STYLES[replica.state] if state == replica.state.value else ""),
        str(replica.attempts),
        str(steps),
        str(replica.outer_steps),
        "-" if replica.loss is None else loss_text(replica.loss),
    ]


def _recovery(failures: list[FailureSummary], summary: RunSummary) -> str:
    """Seconds from fault to recovery, as a range for several failures."""
    seconds = [failure.recovery_seconds for failure in failures if failure.recovery_seconds is not None]
    if not seconds:
        return "not yet" if summary.is_running else "never"
    low = f"{min(seconds):.1f}"
    high = f"{max(seconds):.1f}"
    return f"{high} s" if low == high else f"{low}-{high} s"


def _present(summary: RunSummary, now: float) -> str:
    """Describe what a running run does now."""
    training = f"{len(summary.speeds(now))} of {plural(summary.planned_replicas, 'replica')}"
    if (speed := summary.speed(now)) is None:
        return f"Now: no replica trains; the last event was {duration(now - summary.last_time)} ago"
    parts = [f"{speed:,.0f} tokens/s with {training}"]
    if (rate := summary.learning_rate) is not None:
        parts.append(f"learning rate {rate:.3g}")
    if (seconds := summary.remaining_seconds(now)) is not None:
        parts.append(f"{summary.remaining_qualifier} {duration(seconds)} left")
    return f"Now: {', '.join(parts)}"


def _verdict(summary: RunSummary) -> Text:
    status = summary.status
    reason = summary.reason
    if summary.finished and summary.missed_on_end is not None:
        reason = reason or missed_on_end(summary.missed_on_end)
    seconds = f"{summary.elapsed:.1f} s" + (f" ({clock_text(summary.elapsed)})" if summary.elapsed >= 60 else "")
    since = f" since step {summary.resumed}" if summary.resumed else ""
    uncommitted = max((each.outer_failures - each.sums_refused for each in summary.replicas.values()), default=0)
    statistics = [
        f"step {summary.step} of {summary.steps}",
        plural(summary.outer_steps, "outer step") + since + (f" ({uncommitted} not committed)" if uncommitted else ""),
        _failure_count(summary),
        f"{summary.tokens_per_second:,.0f} tokens/s overall",
    ]
    if refused := max((each.sums_refused for each in summary.replicas.values()), default=0):
        statistics.insert(3, f"{plural(refused, 'sum')} repeated")
    if spikes := summary.outliers.spikes:
        statistics.insert(3, plural(spikes, "spike"))
    if outliers := summary.outliers.alone.total():
        statistics.insert(3, plural(outliers, "outlier"))
    if batches := summary.outliers.skipped_batches:
        statistics.append(f"{plural(batches, 'batch')} skipped")
    if summary.rows_left_out:
        statistics.append(f"{plural(summary.rows_left_out, 'unusable row')} of the data skipped")
    if summary.loss_phrase:
        statistics.insert(1, summary.loss_phrase)
    if summary.validation is not None:
        statistics.insert(2, summary.validation)
    styled = (status, VERDICT_STYLES.get(status, "bold yellow"))
    return Text.assemble(styled, f" after {seconds}" + (f": {reason}" if reason else ""), "\n", ", ".join(statistics))


def _failure_count(summary: RunSummary) -> str:
    """Describe the number of failures in the whole run, or since the first step with recorded events."""
    total = plural(len(summary.all_failures), "failure")
    first = summary.parts[0].resumed
    before = len(summary.all_failures) - len(summary.failures)
    since = f" since step {first}" if first else ""
    return total + since + (f" ({before} before it resumed from step {summary.resumed})" if before else "")


def _print_resume_command(console: Console, summary: RunSummary, run_dir: Path, point: ResumePoint) -> None:
    """Print the last saved step and the command that resumes from it, unwrapped so that it can be copied."""
    run = find_run(run_dir)
    saved = point.step
    newest = summary.checkpoints.newest
    if newest is not None and newest.cost:
        console.print(Text(f"Newest complete checkpoint: step {newest.step}, {newest.cost}"))
    if summary.data_ended:
        console.print(f"{data_line(summary)}. {f'Saved at step {saved}' if saved else 'No checkpoint was saved'}")
    elif saved and summary.is_running:
        console.print(f"Saved at step {saved}")
    elif saved:
        unfinished = point.within_window  # the outer step of that window remains, even after the last step
        completed = saved - 1 if unfinished else saved
        if point.record.ended_by == "callback" and not unfinished:
            console.print("A callback has ended the run.")
            completed = max(completed, summary.steps, target_step(read_config(run.config)) or 0)
        if completed >= summary.steps and _has_cooled_down(summary, point):
            console.print(f"Saved at step {saved}, after the cooldown of the learning rate")
            _print_export_command(console, summary, run_dir)
        elif (command := resume_command(run, completed, steps=summary.steps)) is None:
            more = ", with more training.steps" if completed >= summary.steps else ""
            console.print(f"Saved at step {saved}. To resume, start the same Python program again{more}")
        else:
            more = " with more steps (the learning rate may jump)" if completed >= summary.steps else ""
            console.print(f"Saved at step {saved}. To resume{more}:")
            console.print(Text(command, style="bold"), soft_wrap=True)
            if (run_dir / "hosts").is_dir():
                options = "put these options in your file and " if "=" in command else ""
                console.print(f"If the controller ran in a job, {options}resubmit the job.")
            if not unfinished:
                _print_export_command(console, summary, run_dir)
    elif newest is not None and newest.cost:
        console.print(Text(f"Its files are not in {run_dir}"), soft_wrap=True)
    elif summary.finished is None:
        console.print("No checkpoint is complete yet")
    elif summary.resumed:
        console.print(f"No checkpoint was saved after step {summary.resumed}, from which the run has resumed")
    else:
        console.print(
            "No checkpoint was saved, so the model is not kept (see checkpoint.enable and checkpoint.interval)"
        )


def _has_cooled_down(summary: RunSummary, point: ResumePoint) -> bool:
    """Return whether a later phase or a branch has lowered its learning rate, which more steps would undo."""
    is_later = bool(point.record.earlier_phases or point.record.parent)
    highest = max(start.highest_learning_rate for start in summary.parts)
    return is_later and summary.learning_rate is not None and summary.learning_rate < highest / 2


def _print_export_command(console: Console, summary: RunSummary, run_dir: Path) -> None:
    if summary.started is None or summary.started.exportable:
        console.print(Text(f"To export it: monarch-titan export {shlex.quote(str(run_dir))}"), soft_wrap=True)


def _print_way_back(console: Console, summary: RunSummary, run_dir: Path) -> None:
    """Print the command that undoes the last trained outlier, if the checkpoint before it still exists."""
    outlier = summary.outliers.last_with_checkpoint
    if outlier is None or outlier.checkpoint is None:
        return
    run = find_run(run_dir)
    if outlier.checkpoint not in run.steps():
        return
    option = skip_option(outlier.checkpoint, outlier.step)
    command = resume_command(run, outlier.checkpoint, steps=summary.steps)
    advice = f"If the loss has not returned since step {outlier.step}, go back to step {outlier.checkpoint}"
    console.print(f"{advice}:" if command else f"{advice} with this option in your Python program:")
    console.print(Text(f"{command} {option}" if command else option, style="bold"), soft_wrap=True)


def _files(run_dir: Path) -> Table:
    table = Table.grid(padding=(0, 2))
    for name, content in FILES.items():
        if any(run_dir.glob(re.sub("<.>", "*", name))):
            table.add_row(Text(f"  {name}"), content)
    return table


def print_failures(console: Console, summary: RunSummary) -> None:
    """Print what the notes lack: the newest failures of earlier starts, and the end of the newest failure's log."""
    failures = summary.all_failures
    for failure, start in [each for each in failures if each[1] not in summary.command_starts][-MAX_FAILURES_SHOWN:]:
        console.print(Text(paragraph(failure, start, earlier=True)), end="\n\n")
    # A process that is killed writes nothing about it.
    killed = failures and re.search("SIG(KILL|TERM|HUP)", failures[-1][0].cause)
    if failures and not killed and (event := failures[-1][0].event).last_lines:
        console.print(Text(f"Before the last failure, {event.log} ended with:"))
        console.print(Padding(Text("\n".join(event.last_lines), style="dim"), (0, 0, 1, 4)))


def resume_command(run: RunFolder, saved: int, *, steps: int) -> str | None:
    """Return the command that resumes a run, or None if only the Python program that started it can.

    ``config.toml`` holds all options of the last start. The command overrides options that would skip the newest
    checkpoint or end the run before it.

    Args:
        saved: the step of the newest checkpoint.
        steps: the target step of the last start.
    """
    try:
        text = config_text(run.config)
        config = read_config(run.config)
    except OSError:
        text = ""
        config = {}
    if without_version(text).startswith("#"):  # a leading comment lists Python objects that the file cannot express
        return None
    overrides = overrides_to_resume(config, saved=saved, steps=steps)
    folder = config.get("dump_folder")
    if folder is not None and Path(folder).resolve() != run.path.resolve():  # moved, or relative to another folder
        overrides.append('dump_folder="{}"'.format(str(run.path.resolve()).replace('"', '\\"')))
    return shlex.join(["monarch-titan", "train", str(run.config), *overrides])
