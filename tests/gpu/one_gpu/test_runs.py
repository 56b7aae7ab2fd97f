"""Whole runs whose ranks share one GPU."""

import os

import pytest
import torch

from monarch_titan.control.events import DataEnded, FallbackUsed, OuterStep, ReplicaFailed, RunStarted, SourceUsed, Step
from tests.support import REAL_GPU
from tests.support.in_trainers import device_faults
from tests.support.runs.harness import NO_COPIES, PEER_WAITS, TrainingRun, load_checkpoint
from tests.support.runs.on_gpus import assert_retried_at_once, assert_second_step_retried, job

pytestmark = [pytest.mark.integration, pytest.mark.gpu]

IS_REAL = REAL_GPU in os.environ
if IS_REAL:
    pytestmark.append(pytest.mark.timeout(360))

TWO_BY_TWO = ("monarch.num_replicas=2", "monarch.procs_per_host=2", PEER_WAITS)
GRAPHS = "training.disable_cuda_graphs=false"
NEEDS_GRAPHS = [
    pytest.mark.since(4, "replicas cannot use the graphs of 0.3"),
    pytest.mark.skipif(not IS_REAL or torch.version.hip is not None, reason="needs a GPU with CUDA graphs"),
]


def start(folder, gpu, *options, config=None):
    folder.mkdir(exist_ok=True)
    return TrainingRun(folder, "monarch.too_few_gpus=share", *options, config=config or job(folder), environment=gpu)


def captures(run, replica=0):
    return (run.folder / f"replica_{replica}" / "rank_0.log").read_text(encoding="utf-8").count("Recorded CUDA graph")


def assert_learns(run):
    first, *_, last = (event.loss for event in run.events(Step) if event.replica == 0)
    assert last < first - 1


def test_deepseek_in_float8_survives_a_kill_within_its_exchange(tmp_path, gpu):
    """FP8 between replicas, for FSDP and for the dispatch. Only a real GPU can run FP8 layers and experts."""
    small = ("torchtitan.module=tests.support.in_trainers.gpu_models", "torchtitan.config=small_deepseek_v3")
    options = (*small, "float8=on" if IS_REAL else "float8=off", PEER_WAITS, NO_COPIES, "training.steps=12")
    options += ("fault_tolerance.sync_steps=4", "metrics.log_freq=1", "monarch.compare_replicas=outer_step")
    options += ("dataloader.shard=2", "dataloader.faults=['SIGKILL at exchange 1']", "dataloader.record=.")
    options += ("monarch.recovery.hang_timeout_seconds=120", "training.local_batch_size=1")
    with start(tmp_path, gpu, *options, config="deepseek_v3_debug_float8") as run:
        run.assert_ended_well(survivors=(0,))
    assert_retried_at_once(run, survivors=(0,))
    assert_learns(run)
    traffic = run.events(Step)[-1].float8
    assert len(traffic) > 2 and all(path["bytes"] < path["plain_bytes"] for path in traffic.values())
    assert "gloo" not in run.terminal()


@pytest.mark.parametrize("graphs", [(), pytest.param((GRAPHS,), marks=NEEDS_GRAPHS)], ids=["eager", "graphs"])
@pytest.mark.ci(case="eager")
def test_diloco_survives_a_kill_within_its_first_sum(tmp_path, gpu, graphs):
    options = (*TWO_BY_TWO, *graphs, NO_COPIES, "fault_tolerance.sync_steps=5", "training.steps=15")
    with start(tmp_path, gpu, *options, "dataloader.shard=2", "dataloader.faults=['SIGKILL at allreduce 0']") as run:
        run.assert_ended_well(survivors=(0,))
    assert_retried_at_once(run, survivors=(0,))
    assert_learns(run)
    assert "the ranks take turns on a GPU" in run.terminal() and run.events(FallbackUsed) == []
    assert [captures(run, replica) for replica in range(2)] == [len(graphs), 2 * len(graphs)]


def test_survivor_leaves_its_first_sum_with_a_frozen_peer(tmp_path, gpu):
    """No connection breaks, and the survivor's FP8 kernels follow a collective that waits for the peer."""
    options = ("monarch.num_replicas=2", PEER_WAITS, NO_COPIES, "float8_comm.between_replicas=true")
    options += ("fault_tolerance.sync_steps=4", "training.steps=8", "monarch.recovery.hang_timeout_seconds=10")
    with start(tmp_path, gpu, *options, "dataloader.shard=1", "dataloader.faults=['SIGSTOP at allreduce 0']") as run:
        run.assert_ended_well(survivors=(0,))
    assert [(event.replica, "it hung" in event.cause) for event in run.events(ReplicaFailed)] == [(1, True)]


def test_synchronous_training_survives_a_kill_within_the_backward_pass(tmp_path, gpu):
    options = (*TWO_BY_TWO, NO_COPIES, "fault_tolerance.semi_sync_method=none", "training.steps=6")
    with start(tmp_path, gpu, *options, "dataloader.shard=2", "dataloader.faults=['SIGKILL at allreduce 4']") as run:
        run.assert_ended_well(survivors=(0,))
    assert_second_step_retried(run)


@pytest.mark.parametrize("graphs", [(), pytest.param((GRAPHS,), marks=NEEDS_GRAPHS)], ids=["eager", "graphs"])
def test_restore_gives_the_weights_of_a_run_without_a_kill_and_without_graphs(tmp_path, gpu, graphs):
    """A copy follows each step, and so races with the next update. Outer steps come before and after the kill."""
    options = ("monarch.num_replicas=1", "debug.deterministic=true", "fault_tolerance.sync_steps=5")
    options += ("training.steps=16", "checkpoint.enable=true")
    kill = ("monarch.recovery.copy_interval=1", "monarch.faults.schedule=['SIGKILL replica 0 at step 7']")
    weights = []
    for name, own in (("plain", (NO_COPIES,)), ("killed", (*kill, *graphs, "dataloader.batch_seconds=0.1"))):
        with start(tmp_path / name, gpu, *options, *own) as run:
            assert run.finish() == 0, run.terminal()
        weights.append(load_checkpoint(run.folder / "replica_0" / "model" / "step-16"))
    assert [event.source for event in run.events(SourceUsed)] == ["own copy"] and run.events(FallbackUsed) == []
    assert sum(event.committed for event in run.events(OuterStep)) == 4 and captures(run) == 2 * len(graphs)
    plain, killed = weights
    assert plain.keys() == killed.keys() and [name for name in plain if not plain[name].equal(killed[name])] == []


@pytest.mark.ci
def test_one_epoch_with_a_callback(tmp_path, gpu):
    """The data ends within a window, whose counts of tokens are then those of trained and of idle steps."""
    (tmp_path / "rows.jsonl").write_text("".join(f'{{"text": "{row}: a row of one epoch"}}\n' for row in range(6)))
    options = ("monarch.num_replicas=2", "dataloader.infinite=false", "dataloader.dataset_path=rows.jsonl", NO_COPIES)
    options += (f"monarch.callbacks=[{device_faults.__name__}.EachStep]", "fault_tolerance.sync_steps=8")
    with start(tmp_path, gpu, *options) as run:
        assert run.finish() == 0, run.terminal()
    assert run.events(RunStarted)[0].device == "cuda" and run.events(ReplicaFailed) == []
    assert len(run.events(DataEnded)) == 2 and run.verdict().healthy


def with_faults(folder, gpu, **steps):
    """Return the failures of a run in which each copy and each outer step waits for the GPU."""
    options = ["monarch.num_replicas=1", "fault_tolerance.sync_steps=5", "training.steps=14"]
    options += ["monarch.recovery.copy_interval=1", "monarch.recovery.hang_timeout_seconds=10", "metrics.log_freq=100"]
    options += [f"monarch.callbacks=[{device_faults.__name__}.DeviceFaults]"]
    options += [f"monarch.callback_options.DeviceFaults.{kind}={each}" for kind, each in steps.items()]
    with start(folder, gpu, *options) as run:
        assert run.finish() == 0, run.terminal()
        assert run.left_over() == []
    assert {event.source for event in run.events(SourceUsed)} == {"own copy"}
    return run.events(ReplicaFailed)


def test_errors_of_the_gpu_are_named_and_survived(tmp_path, gpu):
    assertion, allocation = with_faults(tmp_path, gpu, assertion=[4], allocation=[8])
    assert any(text in assertion.cause for text in ("device-side assert", "out of bounds", "SIGABRT"))
    assert "out of memory" in allocation.cause


def test_hung_kernel_has_the_limit_of_a_step_while_a_copy_or_an_outer_step_waits_for_it(tmp_path, gpu):
    steps = [4, 10]
    for step, failure in zip(steps, with_faults(tmp_path, gpu, hang=steps), strict=True):
        struck = float((tmp_path / f"struck_{step}").read_text())
        assert "it hung" in failure.cause and failure.time - struck < device_faults.HANG_SECONDS / 2
