"""Checkpoints that TorchTitan 0.3 writes here continue on 0.4 with the same losses, and are exported."""

import json
import os
import shutil
import subprocess
import sys

import pytest
import torch
import torch.distributed.checkpoint as dcp
import transformers
from torchtitan.models.common.activation import Sigmoid

from monarch_titan.errors import ConfigError
from monarch_titan.titan import installed, moved_names
from monarch_titan.titan.checks.weight_checks import check_weights
from monarch_titan.titan.export import CheckpointExport
from monarch_titan.titan.v4.from_v3.migration import MigratingReader, changes_of
from tests.support import ROOT, python_with
from tests.support.comparisons.either_version import configured
from tests.support.runs.warm import warmed

pytestmark = pytest.mark.integration

CASES = {
    "llama3": ("llama3", "debugmodel", 1, []),
    "qwen3": ("qwen3", "debugmodel", 3, []),  # shards of unequal size, which end within a head
    "deepseek_v3": ("deepseek_v3", "debugmodel", 2, ["parallelism.expert_parallel_degree=2"]),
}
LAST = "checkpoint/exports/step-6" if moved_names.since(5) else "checkpoint/step-6"
"""The model alone, where TorchTitan saves it without a controller."""
DENSE = ("llama3", "qwen3")
SAVED = "checkpoint/step-3"


def command(python, folder, **more):
    cases = [[str(folder / name), *case[:3], case[3] + more.get(name, [])] for name, case in CASES.items()]
    return [python, "-m", "tests.support.comparisons.either_version", json.dumps(cases)]


def run(command):
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
    subprocess.run(command, cwd=ROOT, env=environment, check=True, timeout=500)


def steps(folder):
    assert (folder / "steps.json").exists(), (folder / "rank_0.log").read_text()[-3000:]
    return torch.tensor(json.loads((folder / "steps.json").read_text()))


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    """Six steps of each case on 0.3."""
    python = python_with(3)
    folder = tmp_path_factory.mktemp("old")
    run(command(python, folder))
    return folder


@pytest.fixture(scope="module")
def new(old, tmp_path_factory, warm_process):
    """The last three of them again on 0.4."""
    folder = tmp_path_factory.mktemp("new")
    for name in CASES:
        shutil.copytree(old / name / SAVED, folder / name / SAVED)
    run(warmed(command(sys.executable, folder, llama3=["checkpoint.interval=1", "checkpoint.keep_latest_k=2"])))
    return folder


@pytest.mark.parametrize("name", CASES)
def test_next_steps_have_the_losses_and_gradient_norms_of_0_3(old, new, name):
    tolerance = 5e-6 if name in DENSE else 3e-4  # experts compute in bfloat16
    loss, norm = (steps(new / name) - steps(old / name)[3:]).abs().amax(0)
    assert loss < tolerance and norm < 10 * tolerance


def test_keep_latest_k_deletes_only_checkpoints_of_0_4(new):
    assert sorted(step.name for step in new.glob("llama3/checkpoint/**/step-*")) == ["step-3", "step-5", "step-6"]


def built(config):
    installed.cpu().adapt_to_device(config)
    return config.model.build().eval()


@pytest.mark.parametrize("name", CASES)
def test_export_gives_the_same_logits_and_serves_as_initial_weights(new, name, tmp_path):
    weights = tmp_path / "model"
    initial = (f"checkpoint.initial_load_path={weights}", "checkpoint.initial_load_in_hf=true")
    config, checkpoint = configured(tmp_path, *CASES[name][:2], *initial), new / name / LAST
    if name == "deepseek_v3":  # transformers has only the router of the large flavor
        config.model.first_moe.router.score_func = Sigmoid.Config()
    model = built(config)
    state = {key: tensor for key, tensor in model.state_dict().items() if name == "deepseek_v3" or "bias_E" not in key}
    dcp.load(state, checkpoint_id=checkpoint)  # transformers has a bias for balancing only in DeepSeek's routers
    export = CheckpointExport.of(config, checkpoint, weights)
    export.begin()
    export.write()
    assert export.finish()

    tokens, positions = torch.arange(40, 64), torch.arange(24)
    with torch.no_grad():
        ours = model(tokens, positions, model._get_attention_metadata(positions=positions))
        theirs = transformers.AutoModelForCausalLM.from_pretrained(weights)(tokens[None]).logits[0]
    assert (theirs - ours).norm() < (1e-5 if name in DENSE else 5e-3) * ours.norm()

    check_weights(config)
    config.model.layers.append(config.model.layers[-1])
    with pytest.raises(ConfigError, match=r"checkpoint.initial_load_path must hold .* model.layers.2.* is missing"):
        check_weights(config)


def test_weights_of_0_3_serve_as_initial_weights_also_from_a_url(old, new, tmp_path):
    last = "llama3/checkpoint/step-6"
    config = configured(tmp_path, "llama3", "debugmodel", f"checkpoint.initial_load_path={old / last}")
    check_weights(config)
    migrated, native = built(config), built(config)
    dcp.load(migrated.state_dict(), storage_reader=MigratingReader(f"file://{old / last}", changes_of([migrated])))
    dcp.load(native.state_dict(), checkpoint_id=new / "llama3" / LAST)
    torch.testing.assert_close(migrated.state_dict(), native.state_dict())


def test_older_torch_refuses_the_new_checkpoint(new):
    code = "import sys, torch; print(torch.__version__ < '2.15')\n"
    code += "from monarch_titan.titan.saving.checkpoint_reader import CheckpointReader\n"
    code += "CheckpointReader(sys.argv[1]).read_metadata()"
    python = [python_with(3), "-c", code, new / "llama3/checkpoint/step-5"]
    result = subprocess.run(python, cwd=ROOT, capture_output=True, text=True, check=False, timeout=200)
    assert str("ConfigError: torch must be 2.15 or newer" in result.stderr) == result.stdout.strip()
