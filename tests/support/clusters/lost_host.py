"""A replica of two hosts loses one, continues with an extra host, and later trains on the repaired one."""

from __future__ import annotations

import time
from collections.abc import Callable

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.control.events import HostsChanged, HostsLent, OuterStep, ReplicaFailed, Restarted, RunFinished, Step
from monarch_titan.control.folder import requests
from tests.support.runs.harness import TrainingRun

THREE_HOSTS = (
    *("monarch.num_replicas=1", "monarch.hosts_per_replica=2", "monarch.procs_per_host=1", "monarch.extra_hosts=1"),
    *("training.steps=100000", "fault_tolerance.sync_steps=2", "checkpoint.interval=2", "dataloader.batch_seconds=0.5"),
    "monarch.recovery.hang_timeout_seconds=180",
)


def check_lost_hosts(
    run: TrainingRun, crash: Callable[[str], None], repair: Callable[[str], None], *, controller: str = ""
) -> None:
    """Crash two hosts of a run with ``THREE_HOSTS`` in turn, and stop it. The second host is not repaired.

    The ``controller``'s host never crashes.
    """
    _wait_for_progress(run)
    kept, first = sorted(run.events(HostsLent)[-1].hosts, key=lambda host: host != controller)
    extra = _free_host(run)
    _replace(run, crash, first, expected={kept, extra})
    repair(first)
    _wait_for_progress(run)
    assert _free_host(run) == first
    second, last = (kept, extra) if extra == controller else (extra, kept)
    _replace(run, crash, second, expected={last, first})
    _wait_for_progress(run)

    requests.ask(run.folder, {"stop": True})
    run.finish(180)
    assert [event.reason for event in run.events(RunFinished)] == ["monarch-titan stop"], run.terminal()
    assert [event.cause.partition(":")[0] for event in run.events(ReplicaFailed)] == [f"host {first}", f"host {second}"]
    assert run.verdict().healthy
    for shard in range(2):
        _check_samples(run, shard)
    assert run.left_over(60) == []
    assert not (run.folder / "hosts.json").exists()


def _replace(run: TrainingRun, crash: Callable[[str], None], host: str, expected: set[str]) -> None:
    before = run.events(HostsLent)[-1]
    crash(host)
    assert set(run.wait_for(HostsLent, lambda event: event.time > before.time).hosts) == expected


def _check_samples(run: TrainingRun, shard: int) -> None:
    """Check that each restart has read the samples after its checkpoint again, and that each step had one."""
    read, *lives = run.samples(shard)
    for restart, life in zip(run.events(Restarted), lives, strict=True):
        undone = read[restart.step :]
        assert restart.step > 0 and life[: len(undone)] == undone
        read = read[: restart.step] + life
    assert [len(read)] == run.events(OuterStep)[-1].seen_batches


def _wait_for_progress(run: TrainingRun) -> None:
    """Wait for a checkpoint beyond every batch that has been read so far."""
    reached = max((event.step for event in run.events(Step)), default=0)
    run.wait_for_step(0, reached + 2)
    run.wait_until(lambda: max(RunFolder(run.folder).steps(), default=0) >= reached + 2)


def _free_host(run: TrainingRun) -> str:
    """Wait until the run's table has a free host, and return it."""
    deadline = time.monotonic() + 300
    while time.monotonic() < deadline:
        states = {host: event.state for event in run.events(HostsChanged) for host in event.hosts}
        if free := [host for host, state in states.items() if state == "free"]:
            return free[0]
        time.sleep(0.2)
    raise AssertionError(f"no host is free; the terminal said:\n{run.terminal()}")
