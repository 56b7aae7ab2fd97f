"""A synchronous run's file has few lines, and gives the views the totals that the observers have."""

import itertools
from contextlib import closing
from dataclasses import replace

import pytest

from monarch_titan.control.events import OuterStep, Quorum, Restarted, RunStarted, to_json
from monarch_titan.control.folder.event_backlog import EventBacklog, merge_backlogs
from monarch_titan.control.folder.event_log import EventLog
from monarch_titan.monitor import event_file, logs
from monarch_titan.monitor.timeline import ReplicaTimeline
from tests.support.made_events import START, failed, fold
from tests.support.synchronous_events import LOG_FREQ, STEP_SECONDS, start, training

HEALTHY = [*start(3, 1000), *training(3, range(1, 308))]
DISTURBED = [
    *start(3, 1000),
    *training(3, range(1, 125)),
    failed(124.5 * STEP_SECONDS, replica=2),
    *training(2, range(125, 213), quorum_id=2),
]
RESTARTED = [
    *start(3, 1000),
    *training(3, range(1, 568)),
    *(failed(567.5 * STEP_SECONDS, replica=each) for each in range(3)),
    Restarted(time=START + 568 * STEP_SECONDS, source="checkpoint", step=500, outer_step=500, replicas=[0], stopped=[]),
    *(replace(each, time=each.time + 100) for each in training(3, range(501, 700), quorum_id=2)),
]


@pytest.fixture
def path(tmp_path):
    return tmp_path / "events.jsonl"


def write(path, events, log_freq=LOG_FREQ):
    """Log events, and return those that an observer has got."""
    observed = []
    with closing(EventLog(path, log_freq)) as log:
        log.react(observed.append)
        for event in events:
            log(event)
    return observed


def read(path):
    with closing(event_file.EventFile(path)) as file:
        return list(file.rest())


def totals(events):
    summary = fold(*events)
    replicas = [(each.step, each.outer_steps, each.tokens, each.waiting_seconds) for each in summary.replicas.values()]
    sent = sum(event.bytes for event in events if isinstance(event, OuterStep))
    hours = summary.hours.seconds().values()
    return [summary.step, summary.tokens, summary.outer_steps, sent, *sum(replicas, ()), *hours]


@pytest.mark.parametrize("events", [HEALTHY, DISTURBED])
@pytest.mark.parametrize("is_long", [False, True])
def test_file_has_the_totals_of_all_events(path, events, is_long, monkeypatch):
    if is_long:
        monkeypatch.setattr(event_file, "MERGE_BYTES", 0)
    assert write(path, events) == events
    assert totals(read(path)) == pytest.approx(totals(events), abs=0.1, rel=1e-9)
    assert len(read(path)) < len(events) / (12 if is_long else 6)


def test_long_file_does_not_count_repeated_steps_twice(path, monkeypatch):
    monkeypatch.setattr(event_file, "MERGE_BYTES", 0)
    write(path, RESTARTED)
    assert fold(*read(path)).tokens == fold(*RESTARTED).tokens


def test_replica_that_takes_turns_with_two_shards_is_healthy(path):
    def shard(step):
        return 3 if step.replica == 0 and step.step % 2 else step.replica

    write(path, [replace(each, shard=shard(each)) if isinstance(each, OuterStep) else each for each in HEALTHY])
    assert len(read(path)) < len(HEALTHY) / 6
    assert any(isinstance(each, OuterStep) and each.shard == 3 for each in read(path)), "the report needs its reader"


def test_lines_come_at_a_checkpoint_and_each_minute_whatever_the_interval(path):
    write(path, [*start(1, 1000), *training(1, range(1, 520))], log_freq=1000)
    steps = [each.step for each in read(path) if isinstance(each, OuterStep) and each.merged]
    assert steps[-1] == 500 and max(b - a for a, b in itertools.pairwise(steps)) * STEP_SECONDS < 65


def test_logs_and_the_timeline_tell_the_merged_steps_apart(path):
    write(path, HEALTHY)
    steps, timeline = logs._Steps(), ReplicaTimeline()
    summary = fold()
    for event in read(path):
        steps(event)
        summary(event)
        timeline(event, summary)
    labels = [steps.at(logs.LogLine(START + STEP_SECONDS * (step + 0.5), 0, 0, "")) for step in range(1, 300)]
    assert labels == list(range(1, 300))
    assert {event.seconds for *_, event in timeline.exchanges} == {0.1234}


def test_failure_and_the_change_of_members_have_their_lines_in_order(path):
    write(path, DISTURBED)
    lines = read(path)
    at = next(index for index, event in enumerate(lines) if type(event).__name__ == "ReplicaFailed")
    assert [(event.step, event.merged) for event in lines[at - 3 : at]] == 3 * [(124, 0)]
    assert [(type(event), event.participants) for event in lines[at + 1 : at + 5]] == [
        *2 * [(Quorum, 2)],
        *2 * [(OuterStep, 2)],
    ]


@pytest.mark.parametrize(("method", "log_freq"), [("none", 1), ("diloco", LOG_FREQ)])
def test_other_files_have_every_event_and_no_new_field(path, method, log_freq):
    events = [replace(each, method=method) if isinstance(each, RunStarted) else each for each in HEALTHY]
    write(path, events, log_freq)
    assert path.read_text().splitlines() == list(map(to_json, events))
    assert "merged" not in path.read_text()


def test_ranks_backlog_adds_only_the_steps_that_a_killed_controller_has_held(path, tmp_path):
    (tmp_path / "hosts").mkdir()
    backlog = EventBacklog(tmp_path, seconds=60)
    log = EventLog(path, LOG_FREQ)
    for event in HEALTHY:
        log(event)
        backlog.add(event)
    log._file.close()
    backlog.write()
    merge_backlogs(tmp_path)
    assert totals(read(path)) == pytest.approx(totals(HEALTHY), abs=0.1, rel=1e-9)
