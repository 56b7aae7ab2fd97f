"""A start from a step of an earlier release has today's behaviour, names the changes, and leaves the step as it is."""

import json
import shutil

import pytest

from monarch_titan.checkpoints.folder.resume_choice import for_replicas, writer
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import FINGERPRINTS, PACKAGE_VERSION
from monarch_titan.config.loader import load
from monarch_titan.config.resolve import resolving
from monarch_titan.config.writer import to_toml
from monarch_titan.data.selection.manifest import read_manifest
from monarch_titan.errors import ConfigError
from monarch_titan.options.data import Source
from monarch_titan.plugin.prepare import prepare
from monarch_titan.resume.branch import branch
from monarch_titan.resume.checks import changed_options, upgrade_notes
from monarch_titan.resume.data import list_data
from monarch_titan.resume.run import SavedRun
from monarch_titan.stored.config import read_config
from monarch_titan.stored.step import config_of
from monarch_titan.titan import moved_names
from monarch_titan.titan.configuration.stored_options import keep_latest_k
from tests.support import RELEASED_RUNS
from tests.support.runs.released import unpack

pytestmark = pytest.mark.slow

JOBS = {
    "3c8985f": ("released_jobs", "3c8985f"),
    "84bb2be": ("released_jobs", "84bb2be"),
    "d2270ae": ("released_float8_jobs", "between_replicas"),
    "67ffcbf3": ("released_0.7.0_jobs", "one_pass"),
}

SINCE_0_7 = ['monarch.missed_steps = "make_up" (was "drop")']
SINCE_0_2 = [
    *SINCE_0_7,
    "fault_tolerance.sync_frozen_parameters = false (was true)",
    'monarch.recovery.outliers = "leave_out" (was "report")',
    "outer steps stay at multiples of the window",
    "replicas are weighed by their loss tokens",
    "each replica has its own random numbers",
]
SINCE_THIRD = [*SINCE_0_2, "monarch.recovery.max_window_factor = 1.25 (was 0.0)"]
SINCE_FIRST = [*SINCE_THIRD, "fault_tolerance.outer_optimizer.ramp_momentum = true (was false)"]


@pytest.fixture
def job(tmp_path, monkeypatch):
    """Unpack the job of a commit, enter it, and return its run."""

    def enter(commit):
        archive, name = JOBS[commit]
        folder = RELEASED_RUNS[moved_names.release().minor if commit == "67ffcbf3" else 3]
        monkeypatch.chdir(unpack(folder / f"{archive}.tar.xz", tmp_path) / name)
        return RunFolder(tmp_path / name / "run")

    return enter


def start(*options):
    """Do all that a start does before its first process. Returns its plan."""
    with prepare(load("run.toml", "training.steps=24", *options), []) as plan:
        return plan


def changes(plan):
    lines = [note for note in plan.checkpoint.notes if note.startswith("changed since monarch-titan ")]
    assert len(lines) <= 1
    named = (change for line in lines for change in line.partition("saved step 8: ")[2].split("; "))
    return sorted(change for change in named if not change.startswith("training."))  # their names differ by TorchTitan


def saved_files(run):
    return {path: path.read_bytes() for path in run.path.glob("replica_*/checkpoint/**/*") if path.is_file()}


@pytest.mark.parametrize(
    ("commit", "expected", "tokenization"),
    [
        ("3c8985f", SINCE_FIRST, "torchtitan"),
        ("84bb2be", SINCE_THIRD, "torchtitan"),
        ("d2270ae", SINCE_0_2, "transformers"),
        ("67ffcbf3", SINCE_0_7, "transformers"),
    ],
)
@pytest.mark.last_case_in_ci
def test_each_start_names_the_changes_and_leaves_the_step_alone(job, commit, expected, tokenization):
    run = job(commit)
    before = saved_files(run)
    for _ in range(2):  # the first start replaces config.toml, and saves nothing
        plan = start("checkpoint.keep_latest_k=2")
        assert changes(plan) == sorted(expected)
        assert not plan.saved.history.starts[-1].changed, "an upgrade is no experiment"
        assert plan.config.torchtitan.tokenization == tokenization
        assert keep_latest_k(read_config(config_of(plan.checkpoint.step_dir, run)), 0) == 10
    assert saved_files(run) == before


def test_step_that_is_copied_alone_keeps_its_tokens_its_routers_and_its_order(job):
    run = job("3c8985f")
    run.config.unlink()
    plan = start("torchtitan.routing=auto")
    base = plan.config.torchtitan
    assert (base.tokenization, base.routing, base.start.eos_of_model) == ("torchtitan", "torchtitan", False)
    assert [source.indexed for source in read_manifest(plan.config.dataloader.manifest)] == [True]


def test_later_start_without_checkpoints_leaves_the_old_step_its_options(job):
    job("3c8985f")
    assert (
        start("checkpoint.enable=false", "dataloader.dataset_path=data/train.jsonl").config.torchtitan.tokenization
        == "transformers"
    )
    assert changes(start()) == sorted(SINCE_FIRST)
    with pytest.raises(ConfigError, match=r'dataloader\.dataset must be "local_text", as when the checkpoint'):
        start("dataloader.dataset=c4", "dataloader.dataset_path=null")


def test_run_that_0_7_0_has_continued_with_old_values_is_told_so_and_is_no_experiment(job):
    run = job("67ffcbf3")
    step = run.step_dir(0, 8)
    config = load("run.toml", "fault_tolerance.outer_optimizer.lr=0.5")
    with resolving(config) as resolved:
        text = (step / "config.toml").read_text()
        for name, old in {"weigh_by_tokens": "true", "sync_frozen_parameters": "false"}.items():
            text = text.replace(f"{name} = {old}", f"{name} = {json.dumps(old == 'false')}")
        (step / "config.toml").write_text(text)
        now = to_toml(resolved.config)
        assert upgrade_notes(resolved.previous, now) == [
            "changed since monarch-titan 0.7.0 saved step 8: fault_tolerance.outer_optimizer.lr = 0.5 (was 0.7); "
            "fault_tolerance.sync_frozen_parameters = false (was true); "
            f"{SINCE_0_7[0]}; replicas are weighed by their loss tokens"
        ]
        assert changed_options(resolved.previous, now) == ["fault_tolerance.outer_optimizer.lr"]


@pytest.mark.parametrize("option", ["compile.enable", "fault_tolerance.sync_frozen_parameters"])
def test_users_own_value_of_an_option_with_a_new_default_counts_as_a_change(job, option):
    job("67ffcbf3")
    assert start(f"{option}=true").saved.history.starts[-1].changed


def test_auto_is_stored_as_the_value_that_it_means(job):
    run = job("67ffcbf3")
    start("monarch.save_inner_optimizer=auto")
    assert read_config(run.config)["monarch"]["save_inner_optimizer"] == "once"


def test_text_by_which_a_run_recognises_its_baseline_for_outliers_is_that_of_0_7_0():
    assert repr(Source(path="a")) == "Source(path='a', weight=1.0, encoding=None, dtype=None)"


def test_replica_that_takes_the_step_of_another_knows_its_writer(job):
    run = job("d2270ae")
    shutil.rmtree(run.replica(0))
    before = saved_files(run)
    folders = run.all_checkpoints()
    assert for_replicas(folders, SavedRun(run).choose(), [0]).replicas == [0]
    assert writer(folders, 0, 8) == 1
    assert before.items() <= saved_files(run).items()


@pytest.mark.parametrize(("commit", "replica"), [*((commit, 1) for commit in JOBS), ("67ffcbf3", 0), ("3c8985f", 0)])
def test_branch_of_a_step_that_was_copied_alone_knows_its_writer(job, tmp_path, commit, replica):
    alone = shutil.copytree(job(commit).step_dir(replica, 8), tmp_path / "step-8")
    branch(alone, None, tmp_path / "new", print)
    assert writer(RunFolder(tmp_path / "new").all_checkpoints(), 0, 8) == replica


def test_count_of_documents_must_be_that_of_the_files(job):
    point = SavedRun(job("3c8985f")).choose()
    assert (point.options[PACKAGE_VERSION], point.options[FINGERPRINTS]) == ("0.1.0", [0])
    point.options[FINGERPRINTS] = [1_000_000]
    with pytest.raises(
        ConfigError, match=r"dataloader\.dataset_path must hold the 1000000 documents of the checkpoint"
    ):
        list_data(load("run.toml"), point)
