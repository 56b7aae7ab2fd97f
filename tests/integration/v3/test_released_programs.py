"""Programs that trained on commit 1baaa91d train alike. The losses here are those that it gave."""

import os
import shutil
import subprocess
import sys
import tomllib

import pytest

from monarch_titan.control.events import Metrics, OuterStep, ReplicaFailed, Step, from_json
from tests.support.programs import released_habits
from tests.support.runs.warm import PATH

pytestmark = pytest.mark.integration

JOB = """
dump_folder = "run"
hf_assets_path = "byte_tokenizer"
torchtitan = {{ module = "habits", config = "{function}" }}
dataloader = {{ dataset = "local_text", dataset_path = "text.txt" }}
"""
TWO = ("monarch.num_replicas=2", "fault_tolerance.sync_steps=4")
LAST_LOSSES = {"two replicas": [6.37543, 6.11553], "callback": [5.56816]}


def train(folder, function, *arguments):
    """Return the events of a run by their classes."""
    shutil.copy(released_habits.__file__, folder / "habits.py")
    (folder / "job.toml").write_text(JOB.format(function=function))
    (folder / "text.txt").write_text("".join(f"{number} squared is {number**2}.\n\n" for number in range(2000)))
    variables = os.environ | {"PYTHONPATH": PATH}
    subprocess.run([sys.executable, *arguments], cwd=folder, env=variables, timeout=300, check=True)
    events = list(map(from_json, (folder / "run" / "events.jsonl").read_text().splitlines()))
    assert not any(isinstance(each, ReplicaFailed) for each in events)
    return lambda kind: sorted((each for each in events if isinstance(each, kind)), key=lambda each: each.replica)


def command(folder, function, *options):
    return train(folder, function, "-m", "monarch_titan", "train", "job.toml", *TWO, *options)


@pytest.mark.parametrize("function", ["decorator", "set_up_on_rank_0"])
@pytest.mark.ci(case="set_up")  # which has the decorator too
def test_two_replicas_keep_their_losses_and_log_the_average(tmp_path, function):
    events = command(tmp_path, function)
    losses = [each.loss for each in events(Step) if each.step == 8]
    assert losses == pytest.approx(LAST_LOSSES["two replicas"], abs=1e-3)
    norms = {step: {each.values["norm"] for each in events(Metrics) if each.step == step} for step in (3, 4)}
    assert (len(norms[3]), len(norms[4])) == (2, 1)


def test_drawn_seed_is_that_of_config_toml_in_all_replicas(tmp_path):
    events = command(tmp_path, "drawn_seed", "monarch.procs_per_host=2")
    seed = tomllib.loads((tmp_path / "run" / "config.toml").read_text())["debug"]["seed"]
    assert {(each.replica, each.values["seed"]) for each in events(Metrics)} == {(0, seed), (1, seed)}


def test_assigned_callback_leaves_the_optimizer_alone(tmp_path):
    events = train(tmp_path, "small", "habits.py")
    assert events(OuterStep) == []
    assert [events(Step)[-1].loss] == pytest.approx(LAST_LOSSES["callback"], abs=1e-3)
