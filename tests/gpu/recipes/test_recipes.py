"""The recipe for DeepSeek 671B with its own options, and only its sizes reduced."""

import inspect
import math
import sys
import textwrap

import pytest
import torch

from monarch_titan.control.events import (
    FallbackUsed,
    OuterStep,
    ReplicaFailed,
    ReplicaState,
    RunStarted,
    SourceUsed,
    Step,
)
from monarch_titan.titan import installed
from tests.simulators.instinct.graphs import read_counts
from tests.support.runs.harness import PEER_WAITS, TrainingRun

pytestmark = [pytest.mark.integration, pytest.mark.timeout(1200)]

DEEPSEEK = "deepseek_v3_671b_float8_1024"
FNUZ = "float8_e4m3fnuz"
STEPS = 6
SHORT = (f"training.steps={STEPS}", "fault_tolerance.sync_steps=2", "dump_folder=run")


def reduced(folder, variables, recipe, *options):
    (folder / "counts").mkdir(parents=True, exist_ok=True)
    command = (sys.executable, "-m", "tests.simulators.instinct.reduced", recipe, *SHORT, *options)
    return TrainingRun(folder, command=command, environment=variables)


def train_through_a_kill(folder, variables, recipe, *options):
    """Return the run and the counts of its trainers, after checking what holds for every recipe."""
    kill = ("monarch.faults.schedule=['SIGKILL replica 1 rank 1 at step 3']", "monarch.recovery.max_failures=2")
    with reduced(folder, variables, recipe, PEER_WAITS, "monarch.compare_replicas=outer_step", *kill, *options) as run:
        assert run.finish(900) == 0, run.terminal()
    assert run.events(RunStarted)[0].device == "cuda" and "gloo" not in run.terminal()
    assert [event.cause for event in run.events(ReplicaFailed)] == ["killed by SIGKILL"]
    assert run.events(SourceUsed) and run.events(FallbackUsed) == []
    assert {event.participants for event in run.events(OuterStep) if event.committed} == {2}
    final = [state for state in run.events(ReplicaState) if state.step == STEPS]
    assert len({state.replica for state in final}) == len({state.global_parameters for state in final}) == 2  # ranks
    assert run.verdict().healthy
    losses = [event.loss for event in run.events(Step) if event.replica == 0]
    assert len(losses) == STEPS + run.events(OuterStep)[-1].repeated_steps and all(map(math.isfinite, losses))
    assert all(event.update_norm > 0 for event in run.events(OuterStep) if event.replica == 0 and event.committed)
    counts = read_counts(folder)
    assert len(counts) == 6 and not any(each["top-k"]["backward"] for each in counts)
    return run, counts


def test_deepseek_671b(tmp_path, mi325x):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    run, counts = train_through_a_kill(tmp_path, mi325x, DEEPSEEK, "checkpoint.last_save_in_hf=true")
    for each in counts:
        assert each["FP8 layers"].keys() == each["experts"].keys() == {FNUZ} and each["top-k"]["forward"]
        assert not each["graph breaks"] and each["graphs"]["CheckpointWrapper.forward"] <= 2  # dense, and experts
    traffic = run.events(Step)[-1].float8
    assert traffic.keys() >= {"all_gather", "reduce_scatter"}
    assert ("dispatch" in traffic) == (installed.version() == "v4"), "docs/reference/fp8.md says so"
    assert all(0 < path["bytes"] < path["plain_bytes"] for path in traffic.values())

    export = run.folder / "replica_0" / "model" / f"step-{STEPS}"
    model, loading = AutoModelForCausalLM.from_pretrained(export, dtype=torch.float32, output_loading_info=True)
    assert type(model).__name__ == "DeepseekV3ForCausalLM" and not any(loading.values())
    assert run.events(OuterStep)[-1].bytes < 1.1 * model.num_parameters(), "FP8 between replicas"
    text = AutoTokenizer.from_pretrained(export)(inspect.getsource(textwrap)[-2048:], return_tensors="pt").input_ids
    rows = text[0, :2048].view(-1, 128)
    assert model(rows, labels=rows).loss < run.events(Step)[0].loss - 0.03


def test_inductors_kernels_compile_for_gfx942(tmp_path, mi325x):
    code = tmp_path / "code"
    code.mkdir()
    with reduced(tmp_path, mi325x, DEEPSEEK, "monarch.num_replicas=1", "monarch.recovery.max_failures=1") as run:
        assert run.finish() == 0, run.terminal()
    command = (sys.executable, "-m", "tests.simulators.instinct.triton_kernels", str(code))
    with TrainingRun(tmp_path, command=command, environment=mi325x) as compiler:
        assert compiler.finish(900) == 0, compiler.terminal()
    objects = [path.read_bytes() for path in code.glob("*.hsaco")]
    assert len(objects) == sum(path.read_text().count("@triton_heuristics.") for path in code.glob("*.py")) > 0
    assert all(each.startswith(b"\x7fELF") and b"-gfx942" in each for each in objects)
