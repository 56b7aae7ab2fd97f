"""The report's account of what all starts of a run have trained, beside what was planned."""

from __future__ import annotations

import itertools
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from monarch_titan.checkpoints.folder.run_record import RunRecord
from monarch_titan.monitor.run_state import RunState
from monarch_titan.runtime.plurals import plural

MAX_EARLIER_BYTES = 64 * 2**20
"""The last lines of a start read its earlier starts up to this size of the events, which takes about 2 s. A month's
events would take minutes, while the controller's job holds its GPUs or reaches its time limit."""


def _spans(run: RunState) -> list[tuple[RunState, int]]:
    """Return each start with the last of its steps that the run has kept."""
    spans = []
    end = run.step
    for start in reversed(run.parts):
        spans.append((start, max(end, start.resumed)))
        end = min(end, start.resumed)
    return spans[::-1]


def trained_steps(run: RunState) -> dict[int, int]:
    """Return replica -> its steps that are in the weights. Where the events do not tell, all steps count.

    With a fixed global batch, a step that has a peer's batches too counts as more than one.
    """
    if not run.trained.is_known:
        return {number: each.step for number, each in run.replicas.items()}
    later_commits = [*(start.trained.first_commit for start in run.parts[1:]), sys.maxsize]
    last_commits = [*itertools.accumulate(reversed(later_commits), min)][::-1]
    steps: Counter[int] = Counter(dict.fromkeys(run.replicas, run.parts[0].resumed))
    positions: Sequence[int] = () if run.parts[0].resumed else [0] * max(start.trained.shards for start in run.parts)
    for (start, end), last_commit in zip(_spans(run), last_commits, strict=True):
        if start.trained.counts_steps:
            steps.update(start.trained.steps(last_commit, positions))
            positions = start.trained.positions(last_commit, positions)
        else:
            steps.update(dict.fromkeys(run.replicas, end - start.resumed))
            positions = ()
    return steps


def _counted_spans(run: RunState) -> list[tuple[RunState, int]]:
    """Return the last spans, whose events count their tokens. Before monarch-titan 0.7.0, they did not."""
    return [*itertools.takewhile(lambda span: span[0].trained.has_tokens, _spans(run)[::-1])][::-1]


def token_lines(run: RunState) -> list[str]:
    """Return a line with the trained tokens and any shortfall, and one with those of all phases if they are more."""
    if not (spans := _counted_spans(run)):
        return []
    first = spans[0][0]
    trained = run.tokens - first.tokens_at_start
    line = f"{trained:,} tokens trained" + (f" since step {first.resumed}" if first.resumed else "")
    planned = sum(_step_tokens(start) * max(0, end - start.resumed - _added(start)) for start, end in spans)
    planned += _step_tokens(run) * max(0, run.steps - run.step)
    if run.finished is not None and trained < planned and not (run.started and run.started.steps_are_limit):
        causes = ", ".join(_causes(run))
        line += f", {planned - trained:,} fewer than the planned {planned:,}" + (f": {causes}" if causes else "")
    if not first.tokens_before:
        return [line]
    weights = f"{run.tokens:,} tokens are in the weights"
    if (parent := run.parent) is not None:
        weights += f", with {parent['tokens'] or 0:,} of {parent['run']} up to step {parent['step']}"
    return [line, weights]


def tokens_up_to(events: Path, step: int) -> int | None:
    """Count the tokens in a step of an earlier release, which has recorded none. None if the events do not tell."""
    try:
        if events.stat().st_size > MAX_EARLIER_BYTES:
            return None
        run = RunState.read(events)
    except OSError:
        return None
    spans = _counted_spans(run)
    if run.step < step or not spans or (spans[0][0].resumed and not spans[0][0].tokens_before):
        return None
    return run.tokens_up_to(step)


def source_lines(record: RunRecord, step: int) -> list[str]:
    """Return a line with the tokens and the epochs of each source, as the checkpoint of a step has counted them."""
    since = f" from step {record.sources_since}" if record.sources_since else ""
    lines = [
        f"  {each.path}: {each.tokens:,} tokens" + (f", {each.tokens / each.size:,.2f} epochs" if each.size else "")
        for each in record.sources
    ]
    return [f"Read from each source{since} up to step {step}:", *lines] if lines else []


def _added(start: RunState) -> int:
    return start.added_steps - start.added_before


def _step_tokens(start: RunState) -> int:
    if (started := start.started) is None:
        return 0
    return (started.planned_step_tokens or started.step_tokens) * started.num_replicas


def _causes(run: RunState) -> Iterator[str]:
    starts = run.parts
    if run.data_ended:
        yield "the data has ended"
    elif run.step < run.steps:
        yield f"the run ended at step {run.step}"
    if not run.data_ended and any(start.trained.has_padding for start in starts):
        yield "steps were padded where data ran short"
    behind = {number for number, steps in trained_steps(run).items() if number in run.replicas and steps < run.step}
    replicas = [each for start in starts for each in start.replicas.values() if each.replica in behind]
    # In one pass, the batches that a replica misses are trained later.
    if not run.data_ended:
        yield from _of_replicas({each.replica for each in replicas if each.failures}, "failed")
        yield from _of_replicas({each.replica for each in replicas if each.windows_cut}, "ended windows early")
        yield from _of_replicas({each.replica for each in replicas if each.has_left}, "left the run")
        if behind and any(start.outliers.alone.total() for start in starts):
            yield "outliers were left out"
    if any(start.outliers.has_skipped for start in starts):
        yield "batches were skipped"


def _of_replicas(replicas: set[int], what: str) -> Iterator[str]:
    if len(replicas) == 1:
        yield f"replica {min(replicas)} {what}"
    elif replicas:
        yield f"{plural(len(replicas), 'replica')} {what}"


def data_line(run: RunState) -> str:
    """Return the sentence about data that has ended."""
    if any(start.trained.has_left_data for start in run.parts):
        return "The data has ended, but some of it was left: this dataloader ends with the first rank that has none"
    if any(start.outliers.has_skipped or start.rows_left_out for start in run.parts):
        return "The data has ended, but some of it was skipped"
    return "All data is trained" if run.trained.is_known else "The data has ended"
