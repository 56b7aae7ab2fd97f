"""What a run does when another size is due, in virtual time and with a stand-in for the controller."""

import asyncio
import signal
from types import SimpleNamespace

import pytest

from monarch_titan.config.loader import load
from monarch_titan.control import events, signals
from monarch_titan.plugin.size_changes import SizeChanges
from monarch_titan.plugin.sizes import ReplicaSizes
from tests.simulators.histories.clock import VirtualTime, now
from tests.support.made_events import fold, outer

HOUR = 3600
JOB = "monarch.scheduler=ssh", "monarch.num_replicas=2", "monarch.hosts_per_replica=8", "monarch.procs_per_host=1"


class Run:
    """Two replicas of 8 hosts. One host is down, so the other replica trains alone."""

    def __init__(self, *options, sizes=(8, 7), full_disk_until=0):
        self.config = load("llama3_debug", *JOB, *options)
        self.changes = SizeChanges()
        self.changes.begin(self.config, ReplicaSizes(dict.fromkeys(sizes, 1.0)))
        self.full_disk_until = full_disk_until
        self.logged = []
        self.is_training = True
        self.ending = SimpleNamespace(has_begun=False, fail=None)
        self.step = 0
        self.ended_for = None

    def save(self):
        self.step += 1
        where = {"replica": 0, "step": self.step}
        if now() < self.full_disk_until:
            self.changes(events.WriteFailed(**where, error="No space left on device", again=False))
        else:
            self.changes(
                events.CheckpointSaved(**where, outer_step=0, members=1, bytes=1, seconds=1.0, paused_seconds=0.0)
            )
        return self.step

    def end(self, reason):
        self.ended_for = reason
        return True

    def play(self, hours):
        async def play():
            self.changes(events.HostsChanged(hosts=[f"host{number}" for number in range(15)], state="lent"))
            self.changes(events.Step(replica=0, step=1, loss=1.0, tokens=1, seconds=1.0))
            waiting = self.changes.until_change(self.config, self, self._log)
            await asyncio.wait([asyncio.create_task(waiting)], timeout=hours * HOUR)

        with asyncio.Runner(loop_factory=VirtualTime) as runner:
            runner.run(play())
        return self

    def _log(self, event):
        self.logged.append((int(now() / HOUR), event))


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ([], "7 of 15 healthy hosts are idle; 6 more would train with monarch.min_hosts_per_replica = 7"),
        (["parallelism.tensor_parallel_degree=2"], "4 more would train with monarch.min_hosts_per_replica = 6"),
    ],
)
def test_run_without_the_option_tells_the_gain_of_a_valid_size_once(options, line):
    run = Run(*options, sizes=[8]).play(hours=100)
    [(hour, event)] = run.logged
    assert hour == 2 and line in fold(event).notes[0].text
    assert run.ended_for is None and not run.changes.is_pending


def test_size_stays_until_a_checkpoint_can_be_saved():
    run = Run("monarch.min_hosts_per_replica=7", full_disk_until=4 * HOUR).play(hours=100)
    assert [(hour, type(event)) for hour, event in run.logged] == [(2, events.SizeKept), (5, events.SizeChanged)]
    assert "No space left" in run.logged[0][1].reason
    assert run.ended_for == events.SIZE_CHANGES and run.changes.size == 7


def test_failure_after_the_first_outer_step_is_not_blamed_on_the_size():
    changes = Run("monarch.min_hosts_per_replica=7").play(hours=3).changes
    smaller = load("llama3_debug", *JOB, "monarch.hosts_per_replica=7", "monarch.min_hosts_per_replica=7")
    changes.begin(smaller, changes.sizes)
    changes(outer(0, 0, 1))
    assert changes.go_back("out of memory", has_tried=True) is None and changes.size == 7


@pytest.mark.parametrize(("has_tried", "sizes"), [(True, [8]), (False, [8, 7])])
def test_only_a_size_that_has_failed_itself_is_ruled_out(has_tried, sizes):
    changes = Run("monarch.min_hosts_per_replica=7").play(hours=3).changes
    assert changes.go_back("out of memory", has_tried=has_tried).other == 7
    assert changes.size == 8 and changes.is_pending and list(changes.sizes.speeds) == sizes


def test_signal_during_the_end_of_one_size_prevents_the_next():
    with pytest.raises(signals.Interrupted, match="SIGTERM"), signals.terminable(is_command=False):
        asyncio.run(signals.interruptible(asyncio.sleep(0), lambda _: True))
        signal.raise_signal(signal.SIGTERM)
        signals.begin_next_start()
        pytest.fail("the next size has started")
