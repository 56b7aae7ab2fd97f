"""Trainers of TorchTitan's that know nothing of replicas train as replicas."""

from __future__ import annotations

from pathlib import Path

import pytest

from monarch_titan.control.events import ReplicaFailed, ReplicaState
from tests.support.runs.harness import PEER_WAITS, TrainingRun
from tests.support.titan import by_release, experiment

pytestmark = pytest.mark.integration

GRAPHS = (
    experiment("graph_trainer"),
    "graph_trainer_llama3_debugmodel" + by_release("_sdpa", ""),
    ["compile.enable_passes=false"],
)
TORCHFT = (experiment("torchft"), "llama3_torchft_debugmodel", [])


@pytest.mark.parametrize(("module", "config", "options"), [GRAPHS, TORCHFT], ids=["graphs", "torchft"])
def test_experiment_of_titans_heals(tmp_path: Path, module: str, config: str, options: list[str]) -> None:
    file = tmp_path / "run.toml"
    file.write_text(f"""hf_assets_path = "byte_tokenizer"
[torchtitan]
module = "{module}"
config = "{config}"
[dataloader]
dataset = "local_text"
[training]
steps = 6
seq_len = 64
local_batch_size = 1
[fault_tolerance]
sync_steps = 2
[monarch]
num_replicas = 2
compare_replicas = "outer_step"
faults.schedule = ["SIGKILL replica 1 rank 0 at step 3"]
""")
    with TrainingRun(tmp_path, *options, PEER_WAITS, config=file) as run:
        assert run.finish() == 0, run.terminal()
        assert [failure.replica for failure in run.events(ReplicaFailed)] == [1]
        states = {(state.outer_step, state.replica): state.global_parameters for state in run.events(ReplicaState)}
        last = max(outer_step for outer_step, _ in states)
        assert states[last, 0] == states[last, 1]
