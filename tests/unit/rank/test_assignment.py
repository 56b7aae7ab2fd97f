"""A trainer's place: what it waits for, and what depends on it: its shard, and where its figures go."""

from __future__ import annotations

import asyncio
import errno
import pickle
import sys
import threading
import time
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

import torch
from torch.distributed.checkpoint.api import CheckpointException

from monarch_titan.config.loader import load
from monarch_titan.control.contracts import LaunchSettings, PeerGone
from monarch_titan.control.events import Event, Step, WriteFailed
from monarch_titan.control.restart_policy import Action, RecoveryPolicy
from monarch_titan.rank.context import ReplicaAssignment, ReplicaContext
from monarch_titan.rank.progress import ProgressTracker, TrainingPhase
from monarch_titan.replica.rank_runner import RankRunner, cause_of
from monarch_titan.titan.base_adapter import sharded_loader
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.text_loader import LocalTextDataLoader
from monarch_titan.training.batches.validation import QuorumShardedConfig
from monarch_titan.training.metrics import StepReporter, wandb_names
from tests.simulators.histories.play import CONFIG
from tests.support.titan import loader_arguments, rows_of


def context(replica: int) -> ReplicaContext:
    return ReplicaContext(
        replica=replica,
        attempt=0,
        rank=0,
        lighthouse="http://lighthouse:1",
        lighthouse_attempt=0,
        hostname="host",
        dump_folder=f"replica_{replica}",
        report=lambda _: None,
    )


def test_spare_waits_for_its_place_and_is_known_to_wait():
    place = ReplicaAssignment(ProgressTracker(RecoveryPolicy()))
    got: list[ReplicaContext] = []
    spare = threading.Thread(target=lambda: got.append(place.wait()))
    spare.start()
    assert place.awaited.wait(10)
    assert not place.given and not got
    deadline = time.monotonic() + 10
    while place.progress.heartbeat().phase is not TrainingPhase.PEERS:
        assert time.monotonic() < deadline
    place.give(given := context(2))
    spare.join(10)
    assert got == [given] and place.given
    assert place.progress.heartbeat().phase is not TrainingPhase.PEERS, "from here on a hang is its own"


def test_each_replica_is_one_run_of_wandb_through_all_its_lives(tmp_path):
    def names(replica: int, attempt: int, **given: str) -> dict[str, str]:
        (tmp_path / "big").mkdir(exist_ok=True)
        folder = str(tmp_path / "big" / f"replica_{replica}")
        return wandb_names(replace(context(replica), attempt=attempt, dump_folder=folder), given)

    first, second = names(0, 0), names(1, 0)
    assert first["WANDB_RUN_ID"] != second["WANDB_RUN_ID"] and first["WANDB_RUN_GROUP"] == second["WANDB_RUN_GROUP"]
    assert names(1, 3) == second
    assert second["WANDB_RUN_NAME"] == "big replica 1"
    assert names(1, 0, WANDB_RUN_ID="mine", WANDB_RUN_NAME="me")["WANDB_RUN_ID"] == "mine-1-0"


def test_replica_has_its_place_at_once():
    place = ReplicaAssignment(ProgressTracker(RecoveryPolicy()))
    place.give(given := context(1))
    assert place.given
    assert place.wait() is given


@dataclass(slots=True)
class Loader:
    """The configuration of a dataloader whose shard is what it was told."""

    dataset: str = "d"

    def build(self, *, dp_world_size: int, dp_rank: int, **kwargs: Any) -> tuple[int, int]:
        return dp_rank, dp_world_size


def test_data_is_divided_among_as_many_replicas_as_there_can_be():
    sharded = sharded_loader(Loader(), 4, lambda build: build(3))
    assert [sharded.build(dp_world_size=2, dp_rank=rank) for rank in range(2)] == [(6, 8), (7, 8)]
    assert isinstance(sharded, Loader)


def test_validation_data_is_divided_among_the_replicas_that_are_there():
    manager: Any = SimpleNamespace(rank_and_size=(1, 3))
    shared = QuorumShardedConfig(Loader(), manager)
    assert [shared.build(dp_world_size=2, dp_rank=rank) for rank in range(2)] == [(2, 6), (3, 6)]
    manager.rank_and_size = 0, 2
    assert shared.build(dp_world_size=2, dp_rank=1) == (1, 4), "one has gone"


def test_place_in_the_data_is_exact_with_worker_processes(tmp_path):
    """TorchTitan gives no interval for snapshots where it saves no checkpoints."""
    (tmp_path / "text.txt").write_text("A healed replica reads on where the others know that it was. " * 200)
    loader = LocalTextDataLoader.Config(dataset_path=str(tmp_path), num_workers=1)
    sharded = sharded_loader(loader, 1, lambda build: build(0))
    options = {"tokenizer": ByteTokenizer(), **loader_arguments(32, 1, snapshot_every_n_steps=None)}
    read, again = (sharded.build(dp_world_size=1, dp_rank=0, **options) for _ in range(2))
    batches = iter(read)
    for _ in range(5):
        next(batches)
    place = read.state_dict()
    assert pickle.loads(place["dp_rank_0"])["_steps_since_snapshot"] == 0
    again.load_state_dict(place)
    assert torch.equal(rows_of(next(iter(again)))[1], rows_of(next(batches))[1])


def test_whose_shard_it_is_is_asked_when_the_dataloader_is_built():
    asked: list[int] = []
    sharded = sharded_loader(Loader(), 2, lambda build: asked.append(1) or build(1))
    assert not asked
    assert sharded.build(dp_world_size=1, dp_rank=0) == (1, 2)
    assert asked == [1]


def test_full_disk_is_told_once_and_the_steps_go_on():
    told: list[Event] = []

    def refuse(*_: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    logger: Any = SimpleNamespace(log=refuse)
    reporter = StepReporter(logger, replace(context(1), report=told.append), lambda _: (64, 1.0))
    metrics = {"loss_metrics/global_avg_loss": 2.0, "throughput(tps)": 64.0, "time_metrics/end_to_end(s)": 1.0}
    for step in (1, 2):
        reporter.log({**metrics, "memory/max_active(GiB)": 30.5}, step)
    assert [type(event) for event in told] == [WriteFailed, Step, Step]
    assert isinstance(told[1], Step) and told[1].memory == 30.5
    assert "No space left on device" in str(told[0])


def test_what_went_wrong_in_a_trainer_is_told_where_its_log_takes_no_more(monkeypatch):
    def write(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(sys, "stderr", SimpleNamespace(write=write))
    assert cause_of(ValueError("this batch cannot be read")).text == "ValueError: this batch cannot be read"


def test_what_is_no_exception_to_its_library_is_told_all_the_same():
    damaged = CheckpointException("read", {1: (FileNotFoundError("no __0_0.distcp"), None)})
    assert cause_of(damaged).text == "FileNotFoundError: no __0_0.distcp"

    runner = RankRunner(0, None, print, dict)
    assert runner.train(lambda: sys.exit("no such data")).text.startswith(
        "SystemExit: no such data (test_assignment.py:"
    )


def test_rank_that_still_loads_its_libraries_remembers_the_end_of_a_peer():
    fields = {"lighthouse": "http://lighthouse:1", "hostname": "host", "dump_folder": "replica_0"}
    launch = LaunchSettings(replica=0, attempt=1, action=Action.RESPAWN, positions={}, lighthouse_attempt=0)
    runner = RankRunner(0, launch, print, lambda _: fields)
    asyncio.run(runner.tell(PeerGone(1, 0)))
    runner.place_for(load(CONFIG))
    assert runner.context.members.has_ended(1, 0) and not runner.context.members.has_ended(1, 1)
