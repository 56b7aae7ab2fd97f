"""One run in which a replica fails again and again: each time the others go on, it heals, and all are equal."""

from __future__ import annotations

import itertools
import re
import signal
import stat
from pathlib import Path

import psutil
import pytest

from monarch_titan.control.events import (
    Event,
    LighthouseFailed,
    LighthouseStarted,
    OuterStep,
    Quorum,
    ReplicaFailed,
    ReplicaRejoined,
    ReplicasDiffer,
    ReplicaStarted,
)
from monarch_titan.monitor import logs
from tests.support.runs import machine
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration

VICTIM, SURVIVORS = 1, (0, 2)
HANG_SECONDS = 5
PEER_TIMEOUT_SECONDS = 120
"""Survivors would wait this long for a failed peer that the controller did not report."""
# What happens in each life of the victim, and what is said of it.
FAULTS = {
    "SIGKILL at batch 2": "killed by SIGKILL",  # before the first outer step
    "SIGKILL at allreduce 1": "killed by SIGKILL",  # while the others wait in it
    "hang at allreduce 1": r"it hung: no heartbeat for (\d+) s; it was in _fail \(faulty.py:\d+\)",
    "raise at batch 7": r"ValueError: this batch cannot be read \(faulty.py:\d+\)",
    "actor at batch 7": "its replica actor died: .+",
    "corrupt at batch 7": r"its state after outer step \d+ differs from that of replicas 0, 2",
}
# The last life goes on after it.
LIGHTHOUSE = "lighthouse at batch 7"


class Story:
    """The run, and when each fault happened."""

    def __init__(self, folder: Path, run: TrainingRun) -> None:
        faults = [*FAULTS, LIGHTHOUSE]
        self.run = run
        self.times = {fault: float((folder / f"failed_{life}").read_text()) for life, fault in enumerate(faults)}
        self.events = run.events()

    def after(self, fault: str) -> list[Event]:
        """What happened from this fault until the next one."""
        times = [*self.times.values(), float("inf")]
        begin = list(self.times).index(fault)
        return [event for event in self.events if times[begin] <= event.time < times[begin + 1]]


@pytest.fixture(scope="module")
def story(tmp_path_factory: pytest.TempPathFactory) -> Story:
    folder = tmp_path_factory.mktemp("story")
    options = (
        "training.steps=100000",
        "fault_tolerance.sync_steps=5",
        "dataloader.batch_seconds=0.06",  # or a replica is away for so many steps that another reads its shard
        f"dataloader.shard={VICTIM}",
        f"dataloader.faults={[*FAULTS, LIGHTHOUSE]}",
        f"fault_tolerance.process_group_timeout_ms={1000 * PEER_TIMEOUT_SECONDS}",
        f"monarch.recovery.hang_timeout_seconds={HANG_SECONDS}",
    )
    with TrainingRun(folder, *options) as run:
        restarted = run.wait_for(LighthouseStarted, lambda event: event.attempt == 1, timeout=150)
        run.wait_for(
            OuterStep, lambda event: event.time > restarted.time and event.committed and event.participants == 3
        )
        threads = [psutil.Process(pid).num_threads() for pid in run.processes()]
        assert max(threads) < machine.CORES, "a process has a thread for each core"
        run.process.send_signal(signal.SIGTERM)
        assert run.finish(120) == 128 + signal.SIGTERM, run.terminal()
        assert run.left_over() == []
    return Story(folder, run)


def of(kind: type, events: list[Event]) -> list:
    return [event for event in events if isinstance(event, kind)]


@pytest.mark.parametrize("fault", FAULTS)
def test_replica_fails_and_is_back(story: Story, fault: str) -> None:
    events = story.after(fault)
    (failed,) = of(ReplicaFailed, events)
    assert failed.replica == VICTIM
    found = re.fullmatch(FAULTS[fault], failed.cause)
    assert found, failed.cause
    # On a slow machine ten times the longest step is more than hang_timeout_seconds.
    silence = int(found[1]) if found.groups() else 0
    assert not silence or HANG_SECONDS <= silence < 20 * HANG_SECONDS
    assert failed.time - story.times[fault] < silence + PEER_TIMEOUT_SECONDS / 2
    (back,) = of(ReplicaStarted, events)
    assert (back.replica, back.attempt) == (VICTIM, failed.attempt + 1)
    steps = [step for step in of(OuterStep, events) if step.replica == VICTIM and step.time > back.time]
    first, *others = [step.contributed for step in steps if step.committed]
    assert bool(of(ReplicaRejoined, events)) >= first and all(others), "it heals or rejoins, then takes part"


@pytest.mark.parametrize("fault", [*FAULTS, LIGHTHOUSE])
def test_survivors_lose_no_window(story: Story, fault: str) -> None:
    for replica in SURVIVORS:
        steps = [step for step in of(OuterStep, story.after(fault)) if step.replica == replica]
        committed = [step.outer_step for step in steps if step.committed]
        assert committed == list(range(committed[0], committed[-1] + 1))
        broken = [(step, again) for step, again in itertools.pairwise(steps) if not step.committed]
        assert broken or "allreduce" not in fault
        for step, again in broken:
            assert step.error is not None
            assert (again.step, again.first_batch) == (step.step, step.first_batch), "the same window is given again"
        assert all(step.contributed for step in steps) or fault == LIGHTHOUSE


def test_exception_leaves_its_traceback_in_the_log(story: Story) -> None:
    (failed,) = of(ReplicaFailed, story.after("raise at batch 7"))
    assert failed.rank == 0
    assert "Traceback" in (story.run.folder / failed.log).read_text()


def test_wrong_result_is_found_by_majority(story: Story) -> None:
    (differ,) = of(ReplicasDiffer, story.after("corrupt at batch 7"))
    assert (differ.rank, differ.right, differ.wrong) == (0, list(SURVIVORS), [VICTIM])


def test_lighthouse_comes_back_at_its_address(story: Story) -> None:
    events = story.after(LIGHTHOUSE)
    assert len(of(LighthouseFailed, events)) == 1
    first, again = of(LighthouseStarted, story.events)
    assert (again.address, again.attempt) == (first.address, 1)
    assert not of(ReplicaFailed, events)
    quorums = of(Quorum, story.events)
    before = {event.quorum_id for event in quorums if event.time < story.times[LIGHTHOUSE]}
    after = {event.quorum_id for event in of(Quorum, events)}
    assert after and not after & before, "a quorum of the new lighthouse must not pass for one of the old"


def test_replicas_are_equal_but_for_the_wrong_result(story: Story) -> None:
    (differ,) = of(ReplicasDiffer, story.events)
    story.run.assert_healed_like_peers(but=differ.outer_step)


def test_no_batch_is_lost_or_read_twice(story: Story) -> None:
    verdict = story.run.verdict()
    assert (verdict.lost, verdict.repeated) == (0, 0)
    assert verdict.failures == len(FAULTS)


def test_colleague_of_the_group_may_write_all_files(story: Story) -> None:
    assert [path for path in story.run.folder.rglob("*") if not path.lstat().st_mode & stat.S_IWGRP] == []


def test_logs_have_the_right_steps_in_another_time_zone(story: Story) -> None:
    lines = logs.lines(story.run.folder, "replica_0/rank_0.log", lambda: False)
    pairs = re.findall(r"^replica 0 rank 0 step (\d+): .*step: +(\d+) +loss", "\n".join(lines), re.MULTILINE)
    assert len(pairs) > 20 and all(abs(int(label) - int(step)) <= 1 for label, step in pairs)
