"""The report at the end of a run: a row a replica, what failed, how it ended and where its files are.

What became of each failure, a paragraph each: where, why, and what happened after it when.

The command that continues a run from its newest checkpoint.
"""

from __future__ import annotations

import re
import shlex
import sys
import textwrap
import tomllib
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from monarch_titan.control.checkpoints import saved_step
from monarch_titan.monitor.summary import Failure, ReplicaSummary, RunSummary, first_line, loss_text, plural
from monarch_titan.monitor.terminal import STATE_STYLES, clock_text, headline, note_line

if TYPE_CHECKING:
    from monarch_titan.monitor.summary import RunSummary

FILES = {
    "config.toml": "the configuration it ran with",
    "events.jsonl": "everything above, one event a line",
    "replica_<i>/rank_<r>.log": "what rank r of replica i printed",
    "replica_<i>/checkpoint": "what it can be gone on from, a folder a step",
    "replica_<i>/model": "the last model alone",
    "tb": "for TensorBoard",
    "wandb": "for W&B",
    "controller.log": "what the controller and the lighthouse printed",
}
CAUSE_WIDTH = 50
VERDICT_STYLES = {"succeeded": "bold green", "failed": "bold red"}


def report(run_dir: Path, console: Console) -> int:
    """Print the report of the last run in a dump folder. Returns the exit code: 2 when there is none, else 0."""
    path = run_dir / "events.jsonl"
    try:
        summary = RunSummary.read(path)
    except OSError as error:
        return _mistake(f"RUN_DIR must be the dump folder of a run: {path}: {error.strerror}.")
    if summary.started is None:
        return _mistake(f"{path} holds no run: it has no run_started event.")
    print_report(console, summary, run_dir)
    return 0


def _mistake(message: str) -> int:
    print(f"monarch-titan: error: {message}", file=sys.stderr)
    return 2


def print_report(console: Console, summary: RunSummary, dump_folder: Path | str) -> None:
    """Print what a run came to; fits the width of the console."""
    console.print()
    if summary.started is not None:
        console.print(Text(headline(summary.started), style="bold"))
        console.print()
    console.print(_replicas(summary))
    console.print()
    told = [note for note in summary.notes if note.kind != "info"]
    if summary.finished is not None:
        told.pop()  # its last note is the verdict, which has a line of its own
    if told:
        console.print(Text("What happened", style="bold"))
        for note in told:
            console.print(note_line(note))
        console.print()
    print_failures(console, summary)
    console.print(_verdict(summary))
    _print_going_on(console, summary, Path(dump_folder))
    console.print()
    console.print(Text(f"Files in {dump_folder}", style="bold"), overflow="fold")
    console.print(_files(Path(dump_folder)))


def _replicas(summary: RunSummary) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="bold")
    table.add_column("replica", justify="right")
    table.add_column("state")
    for name in ("attempts", "steps", "outer\nsteps", "loss"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("failures", overflow="fold")
    table.add_column("recovery", justify="right", overflow="fold")
    for replica in sorted(summary.replicas.values(), key=lambda replica: replica.replica):
        causes: dict[str, list[Failure]] = {}
        for failure in replica.failures:
            causes.setdefault(failure.cause, []).append(failure)
        told = [(_times(len(same), cause), _recovery(same, summary)) for cause, same in causes.items()] or [("-", "-")]
        for place, (cause, recovery) in enumerate(told):
            cells = [""] * 6 if place else _cells(replica)
            table.add_row(*cells, Text(cause), recovery)
    return table


def _cells(replica: ReplicaSummary) -> list[str | Text]:
    return [
        str(replica.replica),
        Text(replica.state.value, style=STATE_STYLES[replica.state]),
        str(replica.attempts),
        str(replica.step),
        str(replica.outer_steps),
        "-" if replica.loss is None else loss_text(replica.loss),
    ]


def _times(count: int, cause: str) -> str:
    """A cause short enough for a cell; the whole of it is in the notes."""
    return ("" if count == 1 else f"{count} x ") + textwrap.shorten(cause, CAUSE_WIDTH, placeholder=" ...")


def _recovery(failures: list[Failure], summary: RunSummary) -> str:
    """Seconds from fault to the next committed outer step, as a range for several failures of one cause."""
    seconds = [failure.recovery_seconds for failure in failures if failure.recovery_seconds is not None]
    if not seconds:
        return "not yet" if summary.finished is None else "never"
    low, high = f"{min(seconds):.1f}", f"{max(seconds):.1f}"
    return f"{high} s" if low == high else f"{low}-{high} s"


def _verdict(summary: RunSummary) -> Text:
    if summary.finished is None:
        status, reason = "no end recorded", "it still runs, or its controller was killed"
    else:
        status, reason = summary.finished.status, first_line(summary.finished.reason)
    seconds = f"{summary.elapsed:.1f} s" + (f" ({clock_text(summary.elapsed)})" if summary.elapsed >= 60 else "")
    since = f" since step {summary.resumed}" if summary.resumed else ""
    uncommitted = max((replica.outer_failures for replica in summary.replicas.values()), default=0)
    figures = [
        f"step {summary.step} of {summary.steps}",
        plural(summary.outer_steps, "outer step") + since + (f" ({uncommitted} not committed)" if uncommitted else ""),
        _failures(summary),
        f"{summary.tokens_per_second:,.0f} tokens/s overall",
    ]
    if summary.rows_left_out:
        figures.append(f"{plural(summary.rows_left_out, 'unusable row')} of the data left out")
    if summary.loss_phrase:
        figures.insert(1, summary.loss_phrase)
    if summary.validation is not None:
        figures.insert(2, summary.validation)
    styled = (status, VERDICT_STYLES.get(status, "bold yellow"))
    return Text.assemble(styled, f" after {seconds}" + (f": {reason}" if reason else ""), "\n", ", ".join(figures))


def _failures(summary: RunSummary) -> str:
    """How many there were in the whole run, or since the step from which on its events are known."""
    every, first = plural(len(summary.all_failures), "failure"), summary.parts[0].resumed
    before = len(summary.all_failures) - len(summary.failures)
    since = f" since step {first}" if first else ""
    return every + since + (f" ({before} before it continued from step {summary.resumed})" if before else "")


def _print_going_on(console: Console, summary: RunSummary, run_dir: Path) -> None:
    """What was saved, and the command that goes on from it, which is one line to whoever copies it."""
    saved = saved_step(run_dir)
    if saved:
        if (command := continue_command(run_dir, saved, summary)) is None:
            more = ", with more training.steps" if saved >= summary.steps else ""
            console.print(f"Saved at step {saved}. To continue, start the same Python program again{more}")
        else:
            console.print(f"Saved at step {saved}. To go on from there:")
            console.print(Text(command, style="bold"), soft_wrap=True)
    elif summary.finished is None:
        console.print("No checkpoint is complete yet")
    else:
        console.print(
            "No checkpoint was saved: training can only begin anew (see checkpoint.enable and checkpoint.interval)"
        )


def _files(run_dir: Path) -> Table:
    table = Table.grid(padding=(0, 2))
    for name, content in FILES.items():
        if any(run_dir.glob(re.sub("<.>", "*", name))):
            table.add_row(Text(f"  {name}"), content)
    return table


TOLD = 5
"""Failures of which the report tells; the newest."""


def print_failures(console: Console, summary: RunSummary) -> None:
    """Print a paragraph for each of the newest failures, and how the log of each ended."""
    failures = summary.all_failures
    if not failures:
        return
    console.print(Text("Failures", style="bold"))
    if len(failures) > TOLD:
        console.print(Text(f"The newest {TOLD} of {len(failures)}; all are in events.jsonl."))
    for failure, part in failures[-TOLD:]:
        console.print(Text(paragraph(failure, part, earlier=part is not summary)))
        if failure.event.last_lines:
            console.print(Text(f"Its log, {failure.event.log}, then ended:"))
            console.print(Padding(Text("\n".join(failure.event.last_lines), style="dim"), (0, 0, 0, 4)))
        console.print()


def paragraph(failure: Failure, summary: RunSummary, *, earlier: bool = False) -> str:
    """Where a replica failed and why, what its peers did then, and when it was back, in sentences.

    Args:
        summary: of the part of the run with the failure.
        earlier: whether the run was continued after that part.
    """
    event = failure.event
    who = f"Replica {event.replica}" + ("" if event.rank is None else f" rank {event.rank}")
    when = f"{summary.seconds_at(event.time):.1f} s into {'an earlier part of the run' if earlier else 'the run'}"
    told = [f"{who} failed {when}, at step {event.step}: {failure.cause}."]
    if failure.injected:
        told.append(f"That was a fault injected on purpose, {event.time - failure.since:.1f} s earlier.")
    if failure.peers is not None:
        after = failure.peers.time - event.time
        peers = f"{failure.peers.participants} replicas" if failure.peers.participants > 1 else "one replica"
        told.append(f"Outer step {failure.peers.outer_step} was committed {after:.1f} s later, by {peers}.")
    elif len(summary.replicas) > 1:
        told.append("No other replica committed an outer step after it.")
    if failure.started is not None:
        told.append(f"Its processes were up again after {failure.started - event.time:.1f} s.")
    if failure.back is not None:
        told.append(f"It was back in the outer steps of the others after {failure.back - event.time:.1f} s.")
    elif event.action == "give up":
        told.append("It was given up.")
    elif summary.finished is None and not earlier:
        told.append("It is not back yet.")
    else:
        told.append("It was not back when the run ended.")
    return " ".join(told)


def continue_command(run: Path, saved: int, summary: RunSummary) -> str | None:
    """The command that continues a run, or None where only the Python program that started it can.

    ``config.toml`` has all options of the last start. Those that would begin somewhere else than at the newest
    checkpoint, or end before it, are set anew.

    Args:
        run: the dump folder.
        saved: the step of the newest checkpoint.
        summary: of the last start.
    """
    try:
        text = (run / "config.toml").read_text(encoding="utf-8")
        config = tomllib.loads(text)
    except (OSError, ValueError):
        text, config = "", {}
    if text.startswith("#"):  # names what was made in Python and is not in the file
        return None
    words = ["monarch-titan", "train", str(run / "config.toml"), *_options(config, run, saved, summary)]
    return " ".join(map(shlex.quote, words))


def _options(config: dict[str, Any], run: Path, saved: int, summary: RunSummary) -> list[str]:
    options = []
    if saved >= summary.steps:
        more = 2 * saved
        options.append(f"training.steps={more}")
        planned = config.get("lr_scheduler", {}).get("total_steps", "null")
        if planned != "null" and planned < more:
            options.append(f"lr_scheduler.total_steps={more}")
    checkpoint = config.get("checkpoint", {})
    if not checkpoint.get("enable", True):
        options.append("checkpoint.enable=true")
    if checkpoint.get("load_step", -1) != -1:
        options.append("checkpoint.load_step=-1")
    if checkpoint.get("exclude_from_loading") and saved > summary.resumed:  # an older one may not load without it
        options.append("checkpoint.exclude_from_loading=[]")
    folder = config.get("dump_folder")
    if folder is not None and Path(folder).resolve() != run.resolve():  # it was moved, or is relative to another folder
        options.append('dump_folder="{}"'.format(str(run.resolve()).replace('"', '\\"')))
    return options
