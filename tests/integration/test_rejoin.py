"""A restarted replica heals within its peers' window and trains the rest of it."""

from __future__ import annotations

from pathlib import Path

import pytest

from monarch_titan.control.events import OuterStep, Quorum, ReplicaFailed, Step
from tests.support.runs.harness import NO_COPIES, TrainingRun

pytestmark = pytest.mark.integration

INTERVAL = 50


def test_replicas_rejoin_within_a_window_and_stay_equal(tmp_path: Path) -> None:
    """Both replicas fail in the second window, so the state survives only in a replica that has rejoined."""
    options = (
        "monarch.num_replicas=2",
        "monarch.procs_per_host=2",
        NO_COPIES,
        "monarch.recovery.hang_timeout_seconds=60",
        f"training.steps={2 * INTERVAL}",
        f"fault_tolerance.sync_steps={2 * INTERVAL}",
        "fault_tolerance.num_fragments=2",
    )
    pace = tmp_path / "batch_seconds"
    with TrainingRun(tmp_path, *options) as run:
        run.wait_for_step(0, INTERVAL - 4)
        pace.write_text("1.5")
        run.wait_for(Step, lambda event: event.replica == 1 and event.step > INTERVAL + 1)
        first, second = run.kill_and_await_return(1), run.kill_and_await_return(0)
        pace.unlink()
        run.assert_ended_well(survivors=())
    assert [(event.source, event.outer_step) for event in (first, second)] == [(0, 1), (1, 1)]
    assert [event.replica for event in run.events(ReplicaFailed)] == [1, 0]
    assert not any(event.healing for event in run.events(Quorum))
    assert run.verdict().healthy
    for back in (first, second):
        trained = sum(event.replica == back.replica and event.time > back.time for event in run.events(Step))
        weights = [event.weight for event in run.events(OuterStep) if event.replica == back.replica and event.committed]
        # The second fragment's window began with the run, the first fragment's at its outer step.
        assert trained and weights == pytest.approx([1, trained / (2 * INTERVAL), trained / INTERVAL], abs=1e-5)
        before, after = run.samples(2 * back.replica)
        assert len(after) == trained and not set(after) & set(before[:INTERVAL])
        assert after[0] == before[INTERVAL]
