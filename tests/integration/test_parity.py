"""Projects that extend TorchTitan train as under torchrun, and survive a kill with two replicas."""

import json
import os
import subprocess
import sys

import pytest

from monarch_titan.control.events import CheckpointSaved, CodeWarning, OuterStep, ReplicaFailed, RunFinished
from tests.support.runs.harness import NO_COPIES, PEER_WAITS, TrainingRun
from tests.support.runs.warm import PATH

pytestmark = pytest.mark.integration

PROJECTS = {
    "subclasses": """extended_step any_names state_loaded_in_place registered_state wrapped_generator own_build own_loss
        own_metrics own_checkpointer distributed_sampler second_dataloader wrapped_loop""",
    "own_loop": "own_step_with_metrics while_loop own_optimizer workers_with_a_closure variables_and_a_lock",
    "bare_loop": "own_passes loop_over_the_dataloader state_that_is_shared_with_the_loader",
    "epochs": "epochs own_end",
    "patches": "patch_in_the_function",
    "alone": "rank_from_torch_distributed prefetching_generator loop_over_a_range",
}
"""The functions of ``tests.support.parity.patterns`` that share their runs."""

TWO = ("monarch.num_replicas=2", PEER_WAITS, "fault_tolerance.sync_steps=4", "monarch.compare_replicas=outer_step")


@pytest.fixture(scope="module")
def under_torchrun(request, tmp_path_factory):
    """Project -> the notes of its rank, for the projects of the selected tests."""
    names = [item.callspec.params["name"] for item in request.session.items if "under_torchrun" in item.fixturenames]
    folders = {name: tmp_path_factory.mktemp(name) for name in names}
    projects = json.dumps({str(folder): PROJECTS[name] for name, folder in folders.items()})
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    variables = os.environ | {"PYTHONPATH": PATH, "OMP_NUM_THREADS": "1"}
    command = [*torchrun, "-m", "tests.support.parity.torchrun", projects]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=400, check=False)
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
    return {name: notes_in(folder) for name, folder in folders.items()}


def notes_in(folder):
    """Return the notes of each process."""
    return [list(map(json.loads, path.read_text().splitlines())) for path in folder.glob("notes-*")]


def values(notes, kind):
    return [value for each, value in notes if each == kind]


def warnings_of(run):
    """Return the warnings, except that of the text which ``own_metrics`` logs."""
    return sorted(event.reason for event in run.events(CodeWarning) if '"sample" is a str' not in event.reason)


def start(folder, patterns, *options):
    (file := folder / "job.toml").write_text(
        'torchtitan = { module = "tests.support.parity.projects", config = "project" }'
    )
    return TrainingRun(
        folder, "monarch.recovery.max_failures=2", *options, config=file, environment={"PATTERNS": patterns}
    )


@pytest.mark.parametrize("name", PROJECTS)
@pytest.mark.ci(case="subclasses")
def test_one_replica_has_the_batches_losses_weights_and_calls_of_torchrun(under_torchrun, tmp_path, name):
    (expected,) = under_torchrun[name]
    assert {kind.split()[-1] for kind, _ in expected} == {"batch", "loss", "weights", *PROJECTS[name].split()}
    with start(tmp_path, PROJECTS[name], "fault_tolerance.enable=false") as run:
        assert run.finish() == 0, run.terminal()
    assert notes_in(tmp_path) == [expected]
    assert warnings_of(run) == []


@pytest.mark.parametrize("name", ["subclasses", "bare_loop"])
@pytest.mark.ci(case="bare_loop")
def test_two_replicas_average_other_data_and_keep_the_users_state_through_a_kill(tmp_path, name):
    (tmp_path / "kill").touch()
    with start(tmp_path, PROJECTS[name], *TWO, NO_COPIES, "monarch.recovery.max_window_factor=0") as run:
        run.assert_ended_well(survivors=())
    assert len(run.events(ReplicaFailed)) == 1
    commits = [event for event in run.events(OuterStep) if event.committed]
    last = commits[-1].step  # the run makes up for the steps that the kill has cost
    reached = {(event.step + event.made_up * bool(event.repeated_steps), event.participants) for event in commits}
    assert reached == {(4, 2), (8, 2), (12, 2), (last, 2)}
    assert [event.step for event in run.events(CheckpointSaved) if event.step >= 12] == [last] * 2

    assert warnings_of(run) == []
    killed, survivor, restarted = sorted(
        notes_in(tmp_path), key=lambda notes: (values(notes, "loss")[0][0], len(notes))
    )
    lost = values(killed, "batch")[4:]
    assert values(restarted, "batch")[:2] == lost
    rows = [tokens[0] for notes in (killed, survivor, restarted) for tokens in values(notes, "batch")]
    assert len(set(rows)) == len(rows) - len(lost) == sum(commits[-1].seen_batches)
    for kind in {kind for kind, _ in survivor if kind.startswith("kept")}:
        assert values(restarted, kind)[0] > 4, kind


@pytest.mark.ci
def test_loop_without_train_step_ends_the_run_in_one_line_without_a_restart(tmp_path):
    with start(tmp_path, "loop_without_train_step", *TWO) as run:
        assert run.finish() == 1
        assert run.left_over() == []
    assert run.events(RunFinished)[0].reason.startswith("Inline.train must take each step with self.train_step()")
    assert run.events(ReplicaFailed) == []
