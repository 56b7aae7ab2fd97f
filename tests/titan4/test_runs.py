"""Whole runs on TorchTitan 0.4, in real processes. There are few of them, so each shows several properties."""

from __future__ import annotations

import itertools
import json
import shutil
import signal
import subprocess
import sys
import zlib
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from monarch_titan.control.events import (
    Metrics,
    OuterStep,
    ReplicaFailed,
    ReplicaLeft,
    ReplicaStarted,
    ReplicaState,
    Resumed,
    SpareReady,
    SpareStarted,
    Step,
    Validation,
)
from monarch_titan.titan import moves
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from tests.support import ROOT
from tests.support.runs import entry_point
from tests.support.runs.harness import NO_COPIES, PEER_WAITS, TrainingRun, kill
from tests.support.runs.rejoins import rejoin_and_stop
from tests.support.runs.replays import REPLAYED, assert_replayed_bit_for_bit
from tests.support.runs.scaling import scale
from tests.support.runs.warm import warmed
from tests.support.titan4.small import grain_loader

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("warm_process")]

SMALL = ROOT / "tests/support/titan4/small.toml"
TOKENS = 32
"""Per rank and step."""


def kill_at(step: int) -> str:
    return f"monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step {step}']"


def write_texts(folder: Path, count: int) -> Path:
    path = folder / "texts.jsonl"
    path.write_text(
        "".join(json.dumps({"text": f"{n} squared is {n * n}. " * (1 + n % 4)}) + "\n" for n in range(count))
    )
    return path


def saved_steps(run: TrainingRun, replica: int) -> set[int]:
    return {int(path.name.partition("-")[2]) for path in run.folder.glob(f"replica_{replica}/checkpoint/step-*")}


@pytest.mark.ci(4, 5)
def test_replica_of_two_ranks_heals_with_its_callback(tmp_path):
    options = (
        *("monarch.procs_per_host=2", "monarch.min_replicas=2", "training.steps=1000", "metrics.log_freq=2"),
        "monarch.callbacks=['tests.support.in_trainers.own_callback.Plan']",
        *(f"monarch.callback_options.Plan.{option}" for option in ("slower=1", "saves=4", "ends=6")),
        *("validator.enable=true", "validator.freq=15", "validator.steps=-1"),
        *("validator.dataloader.dataset=local_text", f"validator.dataloader.dataset_path={write_texts(tmp_path, 7)}"),
        *("dataloader.shard=3", "dataloader.faults=['SIGKILL at batch 12']", NO_COPIES),
    )
    with TrainingRun(tmp_path, *options, config=SMALL) as run:
        run.assert_ended_well(survivors=(0,))
    assert [event.replica for event in run.events(ReplicaFailed)] == [1]
    assert run.verdict().healthy
    assert len(models := run.last_models()) == 2 and len(set(models)) == 1
    first, second = run.samples(3)
    assert second[:2] == first[10:], "the lost window is read again"

    counts = [(event.values["count"], event.values["outer_step"]) for event in run.events(Metrics) if event.replica]
    assert counts == [(step, step) for step in range(1, 8)]
    rates = {state.outer_step: state.lr for state in run.events(ReplicaState)}
    assert rates[2] == rates[7] == pytest.approx(rates[1] / 2)
    assert saved_steps(run, 0) == saved_steps(run, 1) == {25, 35}

    losses = {(event.step, event.replica): event.loss for event in run.events(Validation)}
    assert losses[30, 0] == losses[30, 1] < losses[1, 0]

    survivor, healed = ([event for event in run.events(Step) if event.replica == replica] for replica in (0, 1))
    assert [event.tokens / (2 * TOKENS) for event in survivor] == [1, 1] + [2] * 16
    assert [event.tokens / (2 * TOKENS) for event in healed if event.step > 15] == [1] + [2] * 9
    assert sum(event.seconds for event in survivor[1:]) == pytest.approx(survivor[-1].time - survivor[0].time, rel=0.1)


def test_single_replica_continues_from_host_memory(tmp_path):
    with TrainingRun(tmp_path, *REPLAYED, "monarch.min_replicas=1", config=SMALL) as run:
        assert_replayed_bit_for_bit(run)


def test_replica_rejoins_within_a_window(tmp_path):
    rejoin_and_stop(tmp_path, config=SMALL)


@pytest.mark.ci(4)
def test_killed_run_continues_bit_for_bit(tmp_path):
    options = (
        *("monarch.procs_per_host=2", "training.steps=20", "checkpoint.interval=10", "checkpoint.async_mode=async"),
        *(f"float8_comm.{path}=true" for path in ("between_replicas", "all_gather", "reduce_scatter")),
        *("float8_comm.min_numel=0", "fault_tolerance.fragment_sync_delay=2"),
        "fault_tolerance.fragment_update_alpha=0.5",
    )

    def second_half():
        with TrainingRun(tmp_path, *options, config=SMALL) as run:
            assert run.finish() == 0, run.terminal()
        losses = {(e.replica, e.step, e.loss) for e in run.events(Step) if e.step > 10}
        states = {
            (e.global_parameters, e.outer_optimizer, e.optimizer) for e in run.events(ReplicaState) if e.step > 10
        }
        assert (len(losses), len(states)) == (20, 8)
        return run, (losses, states, run.last_models())

    run, uninterrupted = second_half()
    assert set(run.events(Step)[-1].float8) == {"all_gather", "reduce_scatter"}
    (run.folder / "events.jsonl").unlink()
    for last in run.folder.glob("replica_*/*/step-20"):  # leaves the files of a run that was killed before its end
        shutil.rmtree(last)
    run, resumed = second_half()
    assert [event.step for event in run.events(Resumed)] == [10]
    assert resumed == uninterrupted


@pytest.mark.ci(4)
def test_spare_takes_over_a_folder_and_replicas_join_and_leave(tmp_path):
    options = (
        *("monarch.max_replicas=3", "monarch.spares=1", "training.steps=10000", "dataloader.batch_seconds=0.1"),
        *("metrics.enable_tensorboard=true", "monarch.tracker.replicas=true"),
        *("profiler.enable_profiling=true", "profiler.profile_freq=10"),
    )
    with TrainingRun(tmp_path, *options, config=SMALL) as run:
        run.wait_for(SpareReady)
        assert "total parameters" in (run.folder / "spare_0" / "rank_0.log").read_text(), "it waits with its model"
        spare = run.events(SpareStarted)[-1]
        run.wait_for_step(1, 3)
        kill(*run.started(1).pids.values())
        again = run.wait_for(ReplicaStarted, lambda event: (event.replica, event.attempt) == (1, 1))
        assert again.pids == spare.pids
        run.wait_for(Step, lambda event: event.replica == 1 and event.time > again.time)
        assert scale(run, 3).startswith("0:")
        run.wait_for(OuterStep, lambda event: event.replica == 2 and event.contributed and event.committed)
        assert scale(run, 2).startswith("0:")
        run.wait_for(ReplicaLeft)
        run.wait_until(lambda: any(p.stat().st_mtime > again.time for p in run.folder.glob("replica_1/prof*/**/rank*")))
        subprocess.run([sys.executable, "-m", "monarch_titan", "stop", run.folder], check=True, timeout=120)
        assert run.finish() == 128 + signal.SIGTERM, run.terminal()
    run.assert_healed_like_peers()
    assert run.verdict().healthy
    assert run.events(OuterStep)[-1].step in saved_steps(run, 0) & saved_steps(run, 1)
    last = max(event.step for event in run.events(Step) if event.replica == 1)
    curves = EventAccumulator(str(max(run.folder.glob("replica_1/tb/*")))).Reload()
    assert curves.Scalars("loss_metrics/global_avg_loss")[-1].step == last
    assert any(run.folder.glob("tb/**/events.*")), "the tracker of the whole run"


@pytest.mark.ci(4)
def test_own_trainer_with_grain_and_ema_heals_and_resumes_when_every_step_is_averaged(tmp_path):
    texts, file = write_texts(tmp_path, 500), tmp_path / "own.toml"
    file.write_text('[torchtitan]\nmodule = "tests.support.titan4.small"\nconfig = "own_trainer"\n')
    options = ("monarch.num_replicas=2", "monarch.min_replicas=2", "monarch.compare_replicas=outer_step")
    options += ("fault_tolerance.semi_sync_method=none", "training.steps=100")
    with TrainingRun(tmp_path, *options, "enough=30", kill_at(7), config=file) as run:
        run.assert_ended_well(survivors=(0,))
    with TrainingRun(tmp_path, *options, "enough=35", config=file) as run:
        assert run.finish() == 0, run.terminal()
    assert [event.step for event in run.events(Resumed)] == [31]
    logged = [{event.step: event.values for event in run.events(Metrics) if event.replica == each} for each in (0, 1)]
    for replica, steps in enumerate(logged):
        sizes = {"max_context_length": TOKENS, "num_tokens_per_microbatch": TOKENS}
        loader = grain_loader(str(texts)).build(dp_world_size=2, dp_rank=replica, tokenizer=ByteTokenizer(), **sizes)
        batches = [zlib.crc32(batch.labels.numpy()) for batch in itertools.islice(loader, 36)]
        assert len(steps) >= 34 and max(steps) == 36  # the kill may swallow a report
        for step, values in steps.items():
            expected = {"total": step * (step + 1) / 2, "updates": step, "batch": batches[step - 1]}
            assert values == expected | {"average": logged[0][step]["average"]}


OLD_FILE = """
[job]
description = "a file of TorchTitan 0.2"
[model]
name = "llama3"
flavor = "debugmodel"
hf_assets_path = "byte_tokenizer"
[optimizer]
name = "AdamW"
lr = 8e-4
[lr_scheduler]
warmup_steps = 2
[metrics]
log_freq = 1
[training]
local_batch_size = 2
seq_len = 16
steps = 6
dataset = "local_text"
[activation_checkpoint]
mode = "selective"
"""


def test_old_file_trains_and_heals_without_checkpoints(tmp_path):
    (file := tmp_path / "old.toml").write_text(OLD_FILE)
    options = ("monarch.num_replicas=2", "monarch.compare_replicas=outer_step", "fault_tolerance.sync_steps=2")
    with TrainingRun(tmp_path, *options, "checkpoint.enable=false", kill_at(3), PEER_WAITS, config=file) as run:
        run.assert_ended_well(survivors=(0,))
    first, *_, last = (event for event in run.events(Step) if event.replica == 0)
    assert (last.step, last.tokens) == (6, TOKENS) and last.loss < first.loss - 1
    assert saved_steps(run, 0) == set()


@pytest.mark.parametrize("method", ["diloco", "none"])
def test_replicas_train_until_the_longer_shard_ends(tmp_path, method):
    (tmp_path / "texts").mkdir()
    for name, steps in (("a", 1), ("b", 6)):
        (tmp_path / "texts" / f"{name}.txt").write_text(name * (steps * TOKENS + 5))
    options = [
        "data.sources=[{path:texts}]",
        "dataloader.infinite=false",
        "monarch.num_replicas=2",
        "training.steps=99",
    ]
    options += [f"fault_tolerance.semi_sync_method={method}", "fault_tolerance.sync_steps=4"]
    with TrainingRun(tmp_path, *options, config=SMALL) as run:
        assert run.finish() == 0, run.terminal()
    assert run.events(ReplicaFailed) == []
    last = run.events(OuterStep)[-1]
    assert (last.seen_batches, last.step) == ([1, 6], {"diloco": 8, "none": 7}[method])
    assert sum(event.tokens for event in run.events(Step)) == 7 * TOKENS
    assert f"All data is trained. Saved at step {last.step}" in run.terminal()


def test_torchrun_trains_a_file_until_its_data_ends(tmp_path):
    (tmp_path / "text.txt").write_text("x" * (3 * TOKENS + 5))
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--no-python"]
    command += warmed([sys.executable, "-m", "monarch_titan", "train", str(SMALL), "dump_folder=run"])
    command += ["dataloader.dataset_path=text.txt", "dataloader.infinite=false"]
    with TrainingRun(tmp_path, command=command) as run:
        assert run.finish() == 0, run.terminal()
    assert [path.name for path in run.folder.glob("checkpoint/**/step-*")] == ["step-3"]
    assert run.events() == []


@pytest.mark.parametrize("form", entry_point.FORMS)
@pytest.mark.ci(4, case="file")
def test_entry_point_of_torchtitan_trains_a_users_job(tmp_path, form, monkeypatch):
    entry_point.trains_through_a_kill(tmp_path, form, monkeypatch)


@pytest.mark.ci(5)
def test_lora_in_mixed_precision_heals_and_exports(tmp_path):
    options = (
        *("torchtitan.config=mixed_precision", "torchtitan.lora.rank=4", "checkpoint.last_save_in_hf=true"),
        *("training.steps=15", "dataloader.shard=1", "dataloader.faults=['SIGKILL at batch 7']", NO_COPIES, PEER_WAITS),
    )
    with TrainingRun(tmp_path, *options, config=SMALL) as run:
        assert run.finish() == 0, run.terminal()
    assert [event.replica for event in run.events(ReplicaFailed)] == [1]
    file, *links = run.folder.glob("replica_*/model/step-15/*.safetensors")
    assert all(map(file.samefile, links))
    exported = load_file(file)["model.layers.0.self_attn.o_proj.weight"]
    for replica in (0, 1):
        dcp_to_torch_save(run.folder / f"replica_{replica}/checkpoint/step-15", tmp_path / "step.pt")
        saved = torch.load(tmp_path / "step.pt", weights_only=False)
        frozen, down, up = (saved[f"layers.0.attention.wo.{part}weight"] for part in ("", "lora_a.", "lora_b."))
        assert frozen.dtype == (torch.bfloat16 if moves.since(5) else torch.float32) and up.any()
        torch.testing.assert_close(exported, frozen + 2 * up @ down, atol=1e-7, rtol=0)
