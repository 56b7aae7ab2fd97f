"""Replicas train, fail and heal on simulated accelerators, as they do on the CPU."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from monarch_titan.cli.main import main
from monarch_titan.control.events import (
    HostsLeftOut,
    HostsLent,
    OuterStep,
    RdmaUnusable,
    ReplicaFailed,
    ReplicaStarted,
    RunStarted,
    Step,
    Validation,
)
from tests.simulators.rdma_cards import sysfs
from tests.support.clusters.network import SWITCH, network
from tests.support.clusters.openssh import over_ssh
from tests.support.runs import warm
from tests.support.runs.harness import NO_COPIES, PEER_WAITS, SMALL, TrainingRun
from tests.support.runs.replays import REPLAYED, assert_replayed_bit_for_bit

pytestmark = pytest.mark.integration

VICTIM = 1
FAULTS = ["SIGKILL at batch 2", "SIGKILL at allreduce 1", "SIGKILL at connect 0", "SIGKILL at heal"]
"""In a window, in an exchange, in the quorum with the one that is back, and while it takes a peer's state."""


STRICT = """
import os, time, torch

def refused(call):
    try:
        call()
    except RuntimeError:
        return True

here, there = torch.ones(2, device="sim"), torch.ones(2, device="sim:1")
assert refused(lambda: here + there) and refused(lambda: here + torch.ones(2))
assert (here + torch.tensor(1.0)).tolist() == [2, 2]
late = torch.Event("sim")
torch.sim.busy(0.3)
late.record()
assert not late.query()
begin = time.monotonic()
torch.accelerator.synchronize()
assert late.query() and time.monotonic() - begin > 0.2
if child := os.fork():
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
else:
    os._exit(7 if refused(lambda: torch.ones(2, device="sim")) else 0)
"""


SNAPSHOTS = """
import gc, os, tempfile, torch
from monarch_titan.options.sections import Monarch
from monarch_titan.snapshots import memory_file
from monarch_titan.snapshots.serialization import Snapshot
from monarch_titan.host.services import HostServer
from monarch_titan.snapshots.store import SnapshotLabel, SnapshotStore
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.tensors import mark_stream
from tests.support.stores import context_of

with tempfile.TemporaryDirectory(dir="/tmp") as os.environ["XDG_RUNTIME_DIR"]:
    HostServer(os.environ["XDG_RUNTIME_DIR"], SnapshotStore(shared=False))
    writer = SnapshotWriter(context := context_of(), Monarch())
    memory_file.SEGMENT_BYTES, memory_file.PIECE_BYTES = 2**14, 3000
    write, delays = memory_file.WriterMemory.write, []
    state = {"weights": [torch.full((2**11,), float(n), device="sim") for n in range(4)]}

    def slow_write(file, offset, tensor):
        # The last of the four copies keeps the side stream busy for 2 s.
        write(file, offset, tensor)
        torch.sim.busy(2.0 * (tensor.data_ptr() == state["weights"][-1].data_ptr()))

    memory_file.WriterMemory.write = slow_write
    with context.progress.step():  # the first is not measured
        writer.before_update()
    for step, forward in enumerate([3.0, 0.0, 0.0]):
        written = writer.start(Snapshot(state), SnapshotLabel(step, 0, "", "writer", step % 2))
        with context.progress.step(mark_stream):
            torch.sim.busy(forward)
            writer.before_update()
        assert not written.done(), "the host stays ahead, and only the stream waits"
        delays.append(context.progress.take_durations()[-1] - forward)
        written = written.result(60)
    assert delays[0] < 0.5 and 1.0 < delays[1] < 3.0, delays
    assert [written.memory.tensor(block).view(torch.float32).unique() for block in written.blocks] == [0, 1, 2, 3]
    assert len(torch.sim.pinned) == 4, "two slots of two segments, each pinned once"
    for block in written.blocks:
        start = written.memory.tensor(block).data_ptr()
        assert any(at <= start and start + block[1] <= at + size for at, size in torch.sim.pinned.items())
    del written
    writer.slots.keeps_copies = False
    writer.slots.release()
    gc.collect()
    assert torch.sim.pinned == {}
"""


PINNING = """
import os, tempfile, time, torch
from monarch_titan import upstream
from monarch_titan.host.services import HostServer
from monarch_titan.options.sections import Monarch
from monarch_titan.snapshots.serialization import Snapshot
from monarch_titan.snapshots.store import SnapshotLabel, SnapshotStore
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from tests.support.stores import context_of

pin, phases, state = upstream.pin_memory, [], {"weight": torch.ones(2**11, device="sim")}

def slow_pin(*arguments):
    time.sleep(0.3)
    phases.append(context.progress.heartbeat().phase.name)
    return pin(*arguments)

def snapshot_and_step(label=None):
    writer.before_update()
    written = writer.start(Snapshot(state), label)
    with context.progress.step():
        return written.result(60).grew

upstream.pin_memory = slow_pin
with tempfile.TemporaryDirectory(dir="/tmp") as os.environ["XDG_RUNTIME_DIR"]:
    HostServer(os.environ["XDG_RUNTIME_DIR"], SnapshotStore(shared=False))
    for attempt in range(2):  # the second finds the memory of the first, and has to pin it again
        writer = SnapshotWriter(context := context_of(), Monarch())
        grew = [snapshot_and_step(SnapshotLabel(step, 0, "", "writer", step % 2)) for step in range(3)]
        assert phases == ["PAUSE"] * 2 * (1 + attempt), phases
        assert grew == [True, True, False], "the automatic interval leaves out the time of pinning"
    writer.slots.keeps_copies = False
    writer.slots.release()
    assert snapshot_and_step() and phases[4:] == ["PAUSE"], "for a checkpoint or a peer, without copies"
"""


def test_the_device_refuses_what_a_gpu_does(device: dict[str, str]) -> None:
    subprocess.run([sys.executable, "-c", STRICT], env={**os.environ, **device}, check=True, timeout=60)


def test_check_tells_what_is_wrong_with_a_machine(tmp_path: Path, device: dict[str, str]) -> None:
    """The two that are sound train."""
    ill = {**device, "SIM_DEVICES": "4", "SIM_WRONG": "1", "SIM_SLOW": "2", "OMP_NUM_THREADS": "1"}
    report = tmp_path / "report.json"
    command = warm.warmed(
        [sys.executable, "-m", "monarch_titan", "check", "--accelerators", "5", "--output", str(report)]
    )
    done = subprocess.run(command, env={**os.environ, **ill}, capture_output=True, text=True, timeout=400, check=False)
    assert done.returncode == 1, done.stderr
    lines = done.stdout.partition("\n\n")[2].splitlines()  # after the list of packages
    assert lines[0].startswith("GPU 0       ok     sim")
    assert "computes wrong results: 50 elements of 50 products" in lines[1]
    assert "WRONG  is slow, at " in lines[2]
    assert lines[3].startswith("GPU 3       ok     sim")
    assert lines[4] == "GPU 4       WRONG  is missing: expected 5 GPUs, torch finds 4"
    passed = "links", "FP8", "exchange", "training", "synchronous"
    assert [line.split()[:2] for line in lines[5:10]] == [[name, "ok"] for name in passed]
    assert lines[-1].startswith("3 of 10 checks failed; ")
    told = json.loads(report.read_text())
    figures = told["findings"][-2]["figures"]
    assert 0.8 < figures["memory"] / figures["expected"] < 1.2, "what validate says"
    assert told["logs"]["run.log"]


def test_ranks_that_die_at_any_moment_heal_on_devices_of_their_own(tmp_path: Path, device: dict[str, str]) -> None:
    """Two replicas of two ranks and a spare. A tensor on another device than its rank's would end one of them."""
    locks = tmp_path / "locks"
    locks.mkdir()
    options = (
        *("monarch.num_replicas=2", "monarch.min_replicas=1", "monarch.procs_per_host=2", "monarch.spares=1"),
        *("training.steps=100000", "fault_tolerance.sync_steps=4", f"dataloader.faults={FAULTS}"),
        f"dataloader.shard={2 * VICTIM}",
    )
    with TrainingRun(tmp_path, *options, environment={**device, "SIM_LOCKS": str(locks)}) as run:
        last = run.wait_for(ReplicaFailed, lambda event: event.attempt == len(FAULTS) - 1, timeout=240)
        run.wait_for(OuterStep, lambda event: event.time > last.time and event.replica == VICTIM and event.contributed)
        run.process.terminate()
        run.finish(60)
        assert run.left_over() == []
    assert run.events(RunStarted)[0].device == "sim"
    assert [event.cause for event in run.events(ReplicaFailed)] == ["killed by SIGKILL"] * len(FAULTS)
    assert {event.spare for event in run.events(ReplicaStarted) if event.attempt} == {0}
    assert sorted(taken.name for taken in locks.iterdir()) == ["0", "1", "2", "3", "4", "5"]
    run.assert_healed_like_peers()
    assert run.verdict().healthy


def test_gloo_divides_a_sum_among_its_connections(tmp_path: Path, device: dict[str, str]) -> None:
    """The debug model's 25 MB, with a kill."""
    options = "replicas=2x1", "fault_tolerance.process_group=gloo", "fault_tolerance.sync_steps=2", "training.steps=6"
    options += ("training.seq_len=32", "monarch.compare_replicas=outer_step", PEER_WAITS)
    kill = "monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 3']"
    with TrainingRun(tmp_path, *options, kill, config=Path("llama3_debug"), environment=device) as run:
        run.assert_ended_well(survivors=(0,))
    assert "gloo sends 0.02" in run.terminal()


def test_all_that_replicas_do_beside_training_works_there(tmp_path: Path, device: dict[str, str]) -> None:
    """FP8 inside and between them, in fragments that travel while they train, validation, checkpoints, and a kill."""
    options = (
        *("monarch.num_replicas=2", "monarch.procs_per_host=2", "training.steps=24", "fault_tolerance.sync_steps=8"),
        *("fault_tolerance.num_fragments=2", "fault_tolerance.fragment_sync_delay=1", "float8_comm.min_numel=1"),
        *(f"float8_comm.{path}=true" for path in ("all_gather", "reduce_scatter", "between_replicas")),
        *("validator.enable=true", "validator.freq=10", "validator.steps=2", "validator.dataloader.dataset=local_text"),
        *("checkpoint.interval=10", "checkpoint.last_save_model_only=true"),
        *("monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 6']", PEER_WAITS),
    )
    with TrainingRun(tmp_path, *options, environment=device) as run:
        assert run.finish(300) == 0, run.terminal()
    assert [event.cause for event in run.events(ReplicaFailed)] == ["killed by SIGKILL"]
    assert {event.step for event in run.events(Validation)} >= {10, 20}
    sent = run.events(Step)[-1].float8
    assert all(sent[path]["bytes"] < sent[path]["plain_bytes"] for path in ("all_gather", "reduce_scatter"))
    assert len(models := run.last_models()) == 2 and len(set(models)) == 1


def test_snapshot_goes_straight_into_pinned_slots_and_costs_nothing_behind_a_forward_pass(
    device: dict[str, str],
) -> None:
    subprocess.run([sys.executable, "-c", SNAPSHOTS], env={**os.environ, **device}, check=True, timeout=180)


def test_no_snapshot_pins_memory_during_a_step(device: dict[str, str]) -> None:
    subprocess.run([sys.executable, "-c", PINNING], env={**os.environ, **device}, check=True, timeout=180)


def test_state_on_devices_is_restored_from_host_memory(tmp_path: Path, device: dict[str, str]) -> None:
    with TrainingRun(tmp_path, *REPLAYED, "monarch.procs_per_host=2", environment=device) as run:
        assert_replayed_bit_for_bit(run)


def test_tensors_and_layers_are_shared_out_there(tmp_path: Path, device: dict[str, str]) -> None:
    ranks = ("monarch.num_replicas=1", "monarch.procs_per_host=4", "training.disable_cuda_graphs=true")
    degrees = ("parallelism.tensor_parallel_degree=2", "parallelism.pipeline_parallel_degree=2")
    schedule = ("parallelism.pipeline_parallel_schedule=1F1B", "training.local_batch_size=2", "training.steps=10")
    with TrainingRun(
        tmp_path, "torchtitan.config=llama3_deeper", *ranks, *degrees, *schedule, environment=device
    ) as run:
        assert run.finish(300) == 0, run.terminal()
    losses = [event.loss for event in run.events(Step)]
    assert len(losses) == 10 and losses[-1] < losses[0] - 0.2


@pytest.mark.skipif(Path("/dev/infiniband").exists(), reason="the cards of the test must have no device files")
def test_host_whose_rdma_cards_do_not_open_is_named_once_and_trains(
    tmp_path: Path, device: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    """Both jobs get this host."""
    host = {**device, "SIM_DEVICES": "1", **sysfs(tmp_path / "sys", "ionic_0")}
    jobs = ("monarch.scheduler=monarch", "monarch.job.factory=tests.support.clusters.monarch_jobs.processes")
    options = (*jobs, "monarch.controller_address=127.0.0.1", "monarch.num_replicas=2")
    with TrainingRun(tmp_path, *options, "training.steps=2", environment=host) as run:
        assert run.finish(180) == 0, run.terminal()
    (fault,) = run.events(RdmaUnusable)
    assert fault.hosts == run.events(HostsLent)[0].hosts and fault.time < run.events(ReplicaStarted)[0].time
    assert f"{fault.hosts[0]}: libibverbs cannot open ionic_0 (kernel driver ionic)" in run.terminal()
    assert main(["report", str(run.folder)]) == 0 and "ionic_0" in capsys.readouterr().out

    command = (sys.executable, "-m", "monarch_titan", "check", str(SMALL), *options, "dump_folder=run", "-o", "r.json")
    with TrainingRun(tmp_path, command=command, environment=host) as check:
        assert check.finish(180) == 1, check.terminal()
    findings = json.loads((tmp_path / "r.json").read_text())["findings"]
    assert [(each["subject"], each["said"]) for each in findings if each["wrong"]] == [(*fault.hosts, fault.reason)]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a host a name")
def test_host_with_a_broken_device_is_left_out_before_anything_trains_there(
    tmp_path: Path, device: dict[str, str]
) -> None:
    """Each host has one device. Of two, one might be called slow on a busy machine."""
    with network(3) as (ill, *healthy):
        hosts = over_ssh([ill, *healthy], config=f"Host {ill}\nSetEnv SIM_WRONG=0")
        options, one = ("monarch.num_replicas=2", "training.steps=10"), {**device, "SIM_DEVICES": "1"}
        with TrainingRun(tmp_path, *hosts, *options, environment=one, namespace=SWITCH) as run:
            assert run.finish(180) == 0, run.terminal()
            assert run.left_over() == []
    (left_out,) = run.events(HostsLeftOut)
    assert (left_out.hosts, left_out.reason) == ([ill], "GPU 0 computes wrong results")
    assert {(*event.hosts, *event.devices) for event in run.events(HostsLent)} == {
        (name, "1 x sim") for name in healthy
    }
    assert f"{ill} is excluded: GPU 0 computes wrong results" in run.terminal()
    assert {event.hosts[0] for event in run.events(ReplicaStarted)} == set(healthy)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a host a name")
def test_hosts_that_all_have_too_few_devices_are_one_line(tmp_path: Path, device: dict[str, str]) -> None:
    options, one = ("monarch.num_replicas=1", "monarch.procs_per_host=2"), {**device, "SIM_DEVICES": "1"}
    with (
        network(2) as names,
        TrainingRun(tmp_path, *over_ssh(names), *options, environment=one, namespace=SWITCH) as run,
    ):
        assert run.finish(120) == 1
        assert run.left_over() == []
    last = run.terminal().strip().splitlines()[-1]
    assert last.endswith(f"hosts {names[0]} and {names[1]}: it has 1 of the 2 GPUs that a replica needs on a host"), (
        last
    )


def test_divergence_on_a_device_is_named_and_never_saved(tmp_path, device):
    options = (
        "monarch.num_replicas=1",
        "monarch.procs_per_host=1",
        "fault_tolerance.enable=false",
        "training.seq_len=32",
    )
    options += ("checkpoint.enable=true", "checkpoint.interval=1", "checkpoint.keep_latest_k=0", "metrics.log_freq=100")
    options += ("optimizer.param_groups.0.optimizer_kwargs.lr=1e38", "monarch.recovery.max_failures=1")
    with TrainingRun(tmp_path, *options, config="llama3_debug", environment=device) as run:
        assert run.finish() == 1, run.terminal()
    assert run.events(ReplicaFailed)[0].cause == "FloatingPointError: the loss is not finite at step 2"
    assert [path.name for path in run.folder.glob("replica_0/checkpoint/step-*")] == ["step-1"]


def test_replica_rejoins_within_a_window(tmp_path: Path, device: dict[str, str]) -> None:
    """Heal within a window that only a stop ends, with FP8 and a sync delay."""
    options = (
        *("monarch.num_replicas=2", "monarch.procs_per_host=2", NO_COPIES),
        *("training.steps=10000", "fault_tolerance.sync_steps=5000", "fault_tolerance.fragment_sync_delay=2"),
        *("float8_comm.between_replicas=true", "float8_comm.all_gather=true", "float8_comm.min_numel=0"),
        *("fault_tolerance.fragment_update_alpha=0.5", "dataloader.batch_seconds=0.3"),
    )
    with TrainingRun(tmp_path, *options, environment=device) as run:
        run.wait_for_step(0, 2)
        run.wait_for_step(1, 2)
        run.wait_for_step(1, run.kill_and_await_return(1).step + 2)
        run.process.terminate()
        run.finish(180)
        assert run.left_over() == []
    weights = {event.replica: event.weight for event in run.events(OuterStep) if event.committed}
    assert 0 < weights[1] < weights[0] == 1
    assert len(run.events(ReplicaFailed)) == 1
    run.assert_healed_like_peers()
