"""The report's account of what all starts of a run have trained, beside what was planned."""

from __future__ import annotations

from collections.abc import Iterator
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


def trained_steps(run: RunState, replica: int) -> int:
    """Return a replica's steps that are in the weights. Where the events do not tell, all steps count."""
    reached = run.replicas[replica].step
    if not run.trained.is_known:
        return reached
    steps = run.parts[0].resumed
    for start, end in _spans(run):
        steps += start.trained.steps(replica, end) if start.trained.is_known else end - start.resumed
    return min(steps, max(reached, run.resumed))  # with a fixed global batch, a step may have a peer's batches too


def tokens_line(run: RunState) -> str:
    """Return the line with the trained tokens and any shortfall, or "" if the run's model takes no tokens."""
    if not _step_tokens(run):
        return ""
    spans = _spans(run)
    trained = sum(start.trained_tokens(end) for start, end in spans)
    first_step = run.parts[0].resumed
    line = f"{trained:,} tokens trained" + (f" since step {first_step}" if first_step else "")
    planned = sum(_step_tokens(start) * max(0, end - start.resumed - _added(start)) for start, end in spans)
    planned += _step_tokens(run) * max(0, run.steps - run.step)
    is_exact = all(start.trained.is_known for start in run.parts)
    if run.finished is None or not is_exact or trained >= planned:
        return line
    causes = ", ".join(_causes(run))
    return f"{line}, {planned - trained:,} fewer than the planned {planned:,}" + (f": {causes}" if causes else "")


def weights_line(run: RunState) -> str:
    """Return the line with the tokens of all phases, or "" if ``tokens_line`` has them all."""
    if not (run.tokens_before and run.parts[0].resumed):
        return ""
    line = f"{run.tokens_before + run.trained_tokens(run.step):,} tokens are in the weights"
    if (parent := run.parent) is None:
        return line
    return f"{line}, with {parent['tokens'] or 0:,} of {parent['run']} up to step {parent['step']}"


def tokens_up_to(events: Path, step: int) -> int | None:
    """Count the tokens in a step of an earlier release, which has recorded none. None if the events do not tell."""
    try:
        if events.stat().st_size > MAX_EARLIER_BYTES:
            return None
        run = RunState.read(events)
    except OSError:
        return None
    first = run.parts[0]
    if run.step < step or (first.resumed and not first.tokens_before):
        return None
    return first.tokens_before + sum(start.trained_tokens(min(end, step)) for start, end in _spans(run))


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
    return (started.step_tokens or started.rank_tokens * started.ranks_per_replica) * started.num_replicas


def _causes(run: RunState) -> Iterator[str]:
    starts = run.parts
    if run.data_ended:
        yield "the data has ended"
    elif run.step < run.steps:
        yield f"the run ended at step {run.step}"
    if not run.data_ended and any(start.trained.has_padding for start in starts):
        yield "steps were padded where data ran short"
    behind = {number for number in run.replicas if trained_steps(run, number) < run.step}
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
