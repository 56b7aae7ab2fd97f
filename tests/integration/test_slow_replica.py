"""A replica that has become ten times slower, with the default options."""

from __future__ import annotations

import os
import shutil
import signal

import pytest

from monarch_titan.control.events import HostsLeftOut, OuterStep, ReplicaFailed, ReplicaReplaced, ReplicaStarted, Step
from monarch_titan.controller.straggler_replacement import SLOW_WINDOWS
from monarch_titan.monitor.dashboard_data import MEAN, PageData
from tests.support.clusters.network import SWITCH, network
from tests.support.clusters.openssh import over_ssh
from tests.support.runs.harness import TrainingRun

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="only root can make namespaces"),
]

OPTIONS = ("monarch.num_replicas=2", "training.steps=100000", "monarch.host_check=none", "dataloader.batch_seconds=0.1")
OPTIONS += ("metrics.log_freq=10",)
SLOW = ("dataloader.shard=1", "dataloader.faults=['slow at batch 10']")


def test_it_ends_its_windows_early_until_it_has_another_host(tmp_path):
    with network(3) as names, TrainingRun(tmp_path, *OPTIONS, *SLOW, *over_ssh(names), namespace=SWITCH) as run:
        replaced = run.wait_for(ReplicaReplaced)
        later = lambda step: step.replica == 1 and step.time > replaced.time  # noqa: E731
        run.wait_for(OuterStep, lambda step: later(step) and step.weight == 1)
        run.process.send_signal(signal.SIGTERM)
        assert run.finish() == 128 + signal.SIGTERM
        assert run.left_over() == []
    old, new = (event.hosts[0] for event in run.events(ReplicaStarted) if event.replica == 1)
    assert old != new and [event.hosts for event in run.events(HostsLeftOut)] == [[old]]
    assert f"replica 1 on {old} runs at " in run.terminal()
    assert f"replica 1 on {old} is slow and ended" in run.terminal()
    assert not run.events(ReplicaFailed) and run.verdict().healthy and len(set(run.last_models())) == 1

    cut = [step for step in run.events(OuterStep) if step.steps_cut and step.committed]
    assert len(cut) >= SLOW_WINDOWS and {step.replica for step in cut} == {1}
    assert all(step.weight == pytest.approx(1 - step.steps_cut / 10) for step in cut)
    assert cut[1].training_seconds > 4 and all(step.steps_cut >= 8 for step in cut[2:]), "only two have a grace"
    logged = [step for step in run.events(Step) if step.replica == 1 and step.time < cut[-1].time]
    assert sum(step.tokens for step in logged) == 32 * cut[-1].seen_batches[1]
    history = PageData()
    for event in run.events():
        history(event)
    curve = dict(history.page(run.folder)["charts"]["loss"]["lines"][MEAN])
    assert {step.step for step in cut} <= curve.keys(), "the run's loss does not wait for the skipped steps"
    first, second = run.samples(1)
    committed = cut[-1].seen_batches[1]
    assert not set(first[:committed]) & set(second) and first[committed:] in ([], second[: len(first) - committed])
