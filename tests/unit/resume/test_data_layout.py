"""The start of a run with other numbers of replicas, ranks or workers, on the checkpoints of the released commits."""

import dataclasses
import pickle
import shutil

import pytest
import torch.distributed.checkpoint as dcp

from monarch_titan import ConfigError
from monarch_titan.checkpoints.folder.step_files import is_large, read_manifest, read_positions, write_positions
from monarch_titan.config.loader import load
from monarch_titan.resume.damaged_files import SavedFiles
from monarch_titan.resume.previous import saved_run
from monarch_titan.titan.checks.checkpoint_checks import recorded
from monarch_titan.training.saving.rank_layout import RankLayout
from tests.support import RELEASED_RUNS
from tests.support.checkpoints import resume_point, save
from tests.support.runs.released import unpack
from tests.support.threads.run import ALONE, CHECKPOINTS, WITHOUT_PEERS

JOBS = [("released_jobs", commit) for commit in ("3c8985f", "f89a996", "84bb2be")] + [("released_float8_jobs", "fsdp")]


@pytest.fixture
def start(tmp_path, monkeypatch):
    def start(*options, job=JOBS[-1], damage=lambda _: None):
        folder = unpack(RELEASED_RUNS[3] / f"{job[0]}.tar.xz", tmp_path) / job[1]
        monkeypatch.chdir(folder)
        damage(folder / "run")
        return folder / "run", resume_point(load("run.toml", "training.steps=16", "dump_folder=run", *options))

    return start


@pytest.mark.parametrize("job", JOBS)
def test_readers_are_where_torchtitans_own_dataloaders_were(start, job):
    run, point = start("monarch.num_replicas=3", job=job)
    expected = []
    for replica in range(2):
        for rank in range(replica * point.saved_ranks, (replica + 1) * point.saved_ranks):
            dcp.load(
                state := {f"dataloader.dp_rank_{rank}": b""}, checkpoint_id=run / f"replica_{replica}/checkpoint/step-8"
            )
            expected.append(pickle.loads(*state.values())["dataset_state"])
    assert point.readers == expected and expected[0] != expected[1]
    assert point.replicas == [0, 1]


@pytest.mark.parametrize("replicas", [1, 2])
def test_run_keeps_its_order_with_the_same_replicas_or_fewer(start, replicas):
    assert start(f"monarch.num_replicas={replicas}")[1].readers is None


def test_run_without_fault_tolerance_reads_all_shards(start):
    _, point = start("monarch.num_replicas=1", "fault_tolerance.enable=false", job=JOBS[0])
    assert len(point.readers) == 2 * point.saved_ranks and all(point.readers)


def test_run_that_has_read_one_of_its_shards_keeps_its_order_and_is_told(start):
    def without_peers(run):
        part = run / "replica_0/checkpoint/step-8"
        for rank in range(read_manifest(part, 0).ranks):
            dataclasses.replace(read_manifest(part, rank), state="").write(part)
        shutil.rmtree(run / "replica_1")

    _, point = start("monarch.num_replicas=1", "fault_tolerance.enable=false", job=JOBS[0], damage=without_peers)
    assert point.readers is None
    assert any("has the position of 1 of 2 data shards" in note for note in point.notes)


def test_data_is_not_resharded_without_the_position_of_each_shard(start):
    def forget(run):
        part = run / "replica_1/checkpoint/step-8"
        read_manifest(part, 0).with_files(part, [write_positions(part, 0, {})]).write(part)

    with pytest.raises(
        ConfigError, match=r"lacks the exact position of a shard\. Either train as before until the next"
    ):
        start("monarch.num_replicas=3", damage=forget)


@pytest.mark.parametrize(
    "change",
    [
        "monarch.num_replicas=3",
        "monarch.procs_per_host=2",
        pytest.param("dataloader.num_workers=2", marks=pytest.mark.until(3, "Grain has no worker processes")),
    ],
)
def test_other_readers_are_refused_with_the_ways_out(tmp_path, change):
    options = "torchtitan.module=llama3", "torchtitan.config=llama3_debugmodel", "checkpoint.enable=true"
    options += "monarch.num_replicas=2", "monarch.procs_per_host=1", "training.steps=40", f"dump_folder={tmp_path}"
    (file := tmp_path / "run.toml").touch()
    save(tmp_path / "replica_0/checkpoint", 20, ranks=1, options=recorded(load(file, *options)))
    with pytest.raises(
        ConfigError, match=r"must give 2 x 1 ranks, .* only the dataset local_text .* not c4_test\. Either"
    ):
        resume_point(load(file, *options, change))
    assert resume_point(load(file, *options, change, "checkpoint.exclude_from_loading=[dataloader]")).step == 20


def test_later_steps_of_any_replica_leave_the_history_and_stay_on_the_disk(tmp_path):
    config = load(
        "llama3_debug",
        "monarch.num_replicas=1",
        "monarch.procs_per_host=1",
        "checkpoint.enable=true",
        f"dump_folder={tmp_path}",
    )
    save(tmp_path / "replica_0/checkpoint", 10, ranks=1)
    unreadable = save(tmp_path / "replica_1/checkpoint", 20, ranks=1) / "__0_0.distcp"
    unreadable.rename(tmp_path / "away")
    point = saved_run(config).begin(resume_point(config), [0], keep=0)
    assert "replica_1/checkpoint: step-20, newer than step 10, now in checkpoint_aside_1" in point.ignored
    (tmp_path / "away").rename(tmp_path / "replica_1/checkpoint_aside_1/step-20/__0_0.distcp")
    assert resume_point(config).step == 10


def test_new_step_is_resharded_without_its_large_files(run, monkeypatch):
    read = []
    monkeypatch.setattr(SavedFiles, "require_intact", lambda _, part, names: read.extend(names))
    texts = CHECKPOINTS, "torchtitan.config=on_texts"
    run.train(*texts, *WITHOUT_PEERS, "training.steps=1")
    for shards in (2, 3):
        read.clear()
        run.train(*texts, ALONE, f"monarch.max_replicas={shards}", f"training.steps={shards}")
        assert read
        assert not any(map(is_large, read))


@pytest.mark.parametrize("source", ["options", "config.toml", "positions"])
def test_other_ranks_for_the_same_readers_are_noticed_in_each_format(tmp_path, source):
    options = "torchtitan.module=llama3", "torchtitan.config=llama3_debugmodel", "checkpoint.enable=true"
    options += "monarch.num_replicas=2", "monarch.procs_per_host=4", "training.steps=40", f"dump_folder={tmp_path}"
    (file := tmp_path / "run.toml").touch()
    pipeline = load(file, *options, "parallelism.pipeline_parallel_degree=2")
    record = RankLayout(pp=2, dp=2).record() if source == "options" else {}
    part = save(tmp_path / "replica_0/checkpoint", 20, ranks=4, options=recorded(pipeline) | record)
    if source == "config.toml":
        (part / source).write_text("parallelism.pipeline_parallel_degree = 2")
    if source == "positions":
        for rank in range(4):
            name = write_positions(part, rank, {0: {20: {f"dp_rank_{rank % 2}": b""}}})
            read_manifest(part, rank).with_files(part, [name]).write(part)
    assert resume_point(pipeline).readers is None
    for degree in (1, 2):
        with pytest.raises(ConfigError, match=r"pipeline_parallel_degree must give 2 x 4 ranks \(.* 2 pipeline stages"):
            resume_point(load(file, *options, f"parallelism.tensor_parallel_degree={degree}"))


def test_data_is_not_resharded_without_the_position_of_each_reader(start):
    def duplicate(run):
        for part in run.glob("replica_*/checkpoint/step-8"):
            read_manifest(part, 1).with_files(part, [write_positions(part, 1, read_positions(part, 0))]).write(part)

    with pytest.raises(ConfigError, match="lacks the exact position of a shard"):
        start("monarch.num_replicas=3", damage=duplicate)
