"""Replicas of four hosts continue with three during a repair. The weights show that each word is trained once."""

import contextlib
import functools
import os
import re
import shutil
import time

import pytest

from monarch_titan.control.events import (
    HostsLent,
    OuterStep,
    ReplicaStarted,
    RunFinished,
    RunStarted,
    SizeChanged,
    SizeKept,
)
from monarch_titan.control.folder import requests
from tests.support.clusters import openssh
from tests.support.clusters.network import SWITCH, network
from tests.support.runs import words
from tests.support.runs.harness import TrainingRun, kill, load_checkpoint
from tests.support.runs.warm import RESIZE_SECONDS

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="only root can make namespaces"),
]

JOB = """\
checkpoint = { enable = true, interval = 2 }
lr_scheduler = { warmup_steps = 0, total_steps = 9000 }
training = { steps = 9000, seq_len = 2, local_batch_size = 1 }
loss.num_chunks = 1
dataloader.dataset_path = "data.jsonl"
fault_tolerance.sync_steps = 2
metrics.log_freq = 1

[monarch]
hosts_per_replica = 4
min_hosts_per_replica = 3
procs_per_host = 1
callbacks = ["tests.support.runs.words.Pace"]
recovery.hang_timeout_seconds = 180
"""


class Job:
    def __init__(self, folder):
        self.folder = folder
        words.write_tokenizer(folder / "words")
        self.write_data(documents=24)
        (folder / "job.toml").write_text(JOB)

    def write_data(self, documents):
        self.words = words.write_data(self.folder / "data.jsonl", [17] * documents, chats=False)

    def start(self, *options, environment=None, **place):
        environment = {RESIZE_SECONDS: "8", **(environment or {})}
        config = self.folder / "job.toml"
        return TrainingRun(self.folder, *words.OPTIONS, *options, config=config, environment=environment, **place)

    @contextlib.contextmanager
    def over_ssh(self, hosts):
        with network(hosts) as names:
            try:
                yield functools.partial(self.start, *openssh.over_ssh(names), namespace=SWITCH)
            finally:
                for name in names:
                    openssh.repair(name)

    def finish(self, run):
        """Return the words that were trained, after a check that none was trained twice."""
        (self.folder / "hurry").touch()
        assert run.finish(300) == 0, run.terminal()
        weights = load_checkpoint(run.folder / "replica_0/checkpoint" / f"step-{max(run.saved_steps(0))}")
        once, twice = words.trained_words(weights["tok_embeddings.weight"])
        assert twice == [] and run.left_over(60) == []
        return once


@pytest.fixture
def job(tmp_path):
    return Job(tmp_path)


def wait_for_training(run, ranks, since=0.0):
    """Wait for the third outer step of a start with so many ranks, after which it has a checkpoint of its own."""
    started = run.wait_for(RunStarted, lambda event: event.ranks_per_replica == ranks and event.time > since, 300)
    first = run.wait_for(OuterStep, lambda event: event.time > started.time and event.committed, 300)
    run.wait_for(OuterStep, lambda event: event.time > started.time and event.outer_step == first.outer_step + 2)
    return time.time()


def lose_a_host(run, crash=openssh.crash):
    wait_for_training(run, 4)
    crash(host := run.events(HostsLent)[-1].hosts[-1])
    return host


def sizes(run):
    return [event.ranks_per_replica for event in run.events(RunStarted)]


def test_run_that_stays_smaller_trains_its_planned_tokens_through_a_stop_and_a_kill(job):
    options = "dataloader.infinite=true", "training.steps=24"
    with job.over_ssh(4) as start:
        with start(*options) as run:
            host = lose_a_host(run)
            run.wait_for(SizeChanged)
            requests.ask(run.folder, {"stop": True})
            assert run.finish(180) == 143, run.terminal()
        assert [event.reason for event in run.events(RunFinished)] == ["monarch-titan stop"]
        with start(*options) as run:
            small = run.wait_for(SizeChanged, lambda event: event.time > run.events(RunFinished)[0].time)
            started = run.wait_for(ReplicaStarted, lambda event: event.time > small.time)
            kill(started.pids[0])
            trained = job.finish(run)
    assert host not in run.events(HostsLent)[-1].hosts and sizes(run)[-1] == 3 and not run.events(SizeKept)
    assert 23 * 8 <= len(trained) <= 27 * 8
    assert "fewer than the planned" not in run.terminal() and re.search(r"\d+ tokens trained", run.terminal())
