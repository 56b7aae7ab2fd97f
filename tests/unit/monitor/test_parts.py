"""A run that was stopped and continued is one run: which earlier starts belong to it, and what they committed."""

import dataclasses
from collections.abc import Iterator

import pytest

from monarch_titan.control.events import Event, Resumed, RunFinished, Step, to_json
from monarch_titan.monitor import step_totals
from tests.support.made_events import START, STARTED, fold

TOKENS = 10


def part(number: int, resumed: int, last: int, status: str = "") -> Iterator[Event]:
    """One start of a single replica, which commits every step."""
    time = START + number + 0.0004  # the file has milliseconds
    counts = {"step_tokens": TOKENS, "step_batches": 1, "has_outer_steps": False}
    yield dataclasses.replace(STARTED, time=time, method="none", num_replicas=1, dump_folder=str(number), **counts)
    if resumed:
        yield Resumed(time=time, step=resumed, outer_step=0, replicas=[0], ignored=[])
    for step in range(resumed + 1, last + 1):
        yield Step(time=time, replica=0, step=step, loss=1.0, tokens=TOKENS, seconds=1.0)
    if status:
        yield RunFinished(time=time, status=status, seconds=1.0)


def run(*spans: tuple[int, int]) -> list[Event]:
    return [event for number, span in enumerate(spans) for event in part(number, *span)]


@pytest.mark.parametrize(
    ("spans", "parts", "steps"),
    [
        pytest.param([(0, 45), (40, 90), (90, 100)], "012", 100, id="continued twice"),
        pytest.param([(0, 45), (40, 90), (20, 30)], "012", 30, id="back to a checkpoint of the first part"),
        pytest.param([(0, 45), (0, 30), (20, 40)], "12", 40, id="begun again"),
        pytest.param([(0, 45), (0, 5, "succeeded"), (40, 50)], "02", 50, id="a short run from scratch in between"),
        pytest.param([(0, 40), (0, 0), (40, 50)], "02", 50, id="a start that ended before its checkpoint was loaded"),
        pytest.param([(0, 37), (40, 50)], "01", 47, id="the last steps are in no event"),
        pytest.param([(0, 60, "succeeded"), (0, 37), (40, 50)], "12", 47, id="the same after a longer trial"),
        pytest.param([(40, 50)], "0", 10, id="the earlier events are lost"),
    ],
)
def test_parts_and_their_tokens(spans, parts, steps, tmp_path):
    events = run(*spans)
    (tmp_path / "events.jsonl").write_text("".join(f"{to_json(event)}\n" for event in events))
    live = fold(*part(len(spans) - 1, *spans[-1]))
    live.read_earlier_parts(tmp_path / "events.jsonl")
    for summary in fold(*events), live:
        assert "".join(each.started.dump_folder for each in summary.parts) == parts
        assert summary.tokens == steps * TOKENS
        assert summary.trained.total == (spans[-1][1] - spans[-1][0]) * TOKENS


def test_long_run_keeps_few_counts_and_knows_its_tokens_at_any_step():
    last = 10 * step_totals.MAX_COUNTS
    trained = fold(*part(0, 100, last)).trained
    assert len(trained._tokens._counts) <= step_totals.MAX_COUNTS
    for step in (100, 101, 777, last // 2, last - 1, last):
        assert trained.tokens(step) == (step - 100) * TOKENS
