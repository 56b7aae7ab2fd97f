"""Whole commands on torch's NCCL backend, within replicas and between them."""

from __future__ import annotations

import json
import os
import re
import sys

import pytest
import torch

from monarch_titan.control.events import OuterStep, ReplicaFailed, Resumed
from tests.support.clusters.network import SWITCH, network
from tests.support.clusters.openssh import over_ssh
from tests.support.runs.harness import PEER_WAITS, TrainingRun, load_checkpoint
from tests.support.runs.on_gpus import assert_retried_at_once, job

pytestmark = pytest.mark.integration


def test_fragments_on_a_side_stream_survive_a_kill(tmp_path, gpus):
    options = ("monarch.num_replicas=2", "fault_tolerance.sync_steps=4", PEER_WAITS, "training.steps=12")
    options += ("fault_tolerance.num_fragments=2", "fault_tolerance.fragment_sync_delay=1")
    options += ("dataloader.shard=1", "dataloader.faults=['SIGKILL at allreduce 2']")
    with TrainingRun(tmp_path, *options, config=job(tmp_path), environment=gpus) as run:
        run.assert_ended_well(survivors=(0,), delay=1)
    assert_retried_at_once(run, survivors=(0,))


@pytest.mark.parametrize(
    "method",
    [
        ("float8_comm.between_replicas=true", "dataloader.faults=['SIGKILL at exchange 2']"),
        ("fault_tolerance.semi_sync_method=none", "dataloader.faults=['SIGKILL at allreduce 14']"),
    ],
    ids=["outer state", "gradients"],
)
def test_full_replica_stays_equal_to_one_with_room_and_they_swap_on_a_resume(tmp_path, gpus, method):
    """Replica 1 dies in a sum while replica 0 is full, and between steps when it is full itself."""
    options = ("monarch.num_replicas=2", "fault_tolerance.sync_steps=2", PEER_WAITS, "checkpoint.enable=true")
    options += ("torchtitan.config=one_replica_is_full", "checkpoint.last_save_model_only=false", method[0])
    options += ("monarch.callbacks=['tests.support.in_trainers.gpu_models.ReadsGradients']", "dataloader.shard=1")
    options += ("monarch.missed_steps=drop",)  # so that the checkpoints have the numbers below
    faults = method[1], "monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 13']"
    for full, fault in enumerate(faults):
        (tmp_path / "full").write_text(str(full))
        steps = f"training.steps={8 + 10 * full}"
        with TrainingRun(tmp_path, *options, fault, steps, config=job(tmp_path), environment=gpus) as run:
            assert run.finish() == 0, run.terminal()
    assert [event.cause for event in run.events(ReplicaFailed)] == ["killed by SIGKILL"] * 2
    assert [event.step for event in run.events(Resumed)] == [8] and run.verdict().healthy
    assert not all(event.committed for event in run.events(OuterStep))
    saved = [load_checkpoint(run.folder / f"replica_{each}" / "checkpoint" / "step-18") for each in range(2)]
    assert torch.equal(*(each["tok_embeddings.weight"] for each in saved))
    log = (run.folder / "replica_0" / "rank_0.log").read_text(encoding="utf-8")
    assert (
        "is nearly full" in log if "none" in method[0] else log.index("stays in host") < log.index("moves to the GPU")
    )


def test_killed_replica_returns_although_the_driver_refuses_every_pin(tmp_path, gpus):
    options = ("monarch.num_replicas=2", "fault_tolerance.sync_steps=2", "training.steps=8", PEER_WAITS)
    options += ("fault_tolerance.outer_state=host", "monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 3']")
    variables = gpus | {"STAND_IN_LARGEST_PIN": "0"}
    with TrainingRun(tmp_path, *options, config=job(tmp_path), environment=variables, warm=False) as run:
        assert run.finish() == 0, run.terminal()
    assert [event.cause for event in run.events(ReplicaFailed)] == ["killed by SIGKILL"] and run.verdict().healthy
    assert "their memory cannot be pinned" in run.terminal()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make namespaces")
@pytest.mark.parametrize("broken", [False, True])
def test_check_sums_between_hosts_and_names_the_transport(tmp_path, gpus, broken):
    """If NCCL lacks the network plugin that it is told to use, the link test over TCP finds nothing."""
    variables = (
        gpus | {"NCCL_SOCKET_IFNAME": "^lo", "CUDA_VISIBLE_DEVICES": "0,1"} | ({"NCCL_NET": "absent"} if broken else {})
    )
    with network(2) as names:
        options = (*over_ssh(names), "monarch.num_replicas=2", "monarch.procs_per_host=2", "dump_folder=run")
        options += ("monarch.host_check=none",)  # on busy cores, it may call a GPU slow
        command = (sys.executable, "-m", "monarch_titan", "check", str(job(tmp_path)), *options, "-o", "report.json")
        with TrainingRun(tmp_path, command=command, environment=variables, namespace=SWITCH) as run:
            assert run.finish() == int(broken), run.terminal()
            assert run.left_over() == []
    findings = {each["subject"]: each for each in json.loads((tmp_path / "report.json").read_text())["findings"]}
    assert [subject for subject, each in findings.items() if each["wrong"]] == ["NCCL"] * broken
    if broken:
        assert f"the all-reduce between the hosts has failed: {names[0]}" in run.terminal()
    else:
        line = (
            r"NCCL +ok +4 GPUs of \S+, \S+ all-reduce at once, each sends \S+ Gbit/s over NET/Socket \(TCP, not RDMA\)"
        )
        assert re.search(line, run.terminal()) and findings["NCCL"]["figures"]["gigabits"] > 0.01
