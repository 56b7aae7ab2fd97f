"""Which steps may go: by the limit that each was saved with, and not while a command reads it."""

import pytest

from monarch_titan.checkpoints.bucket.download import download_weights
from monarch_titan.checkpoints.folder import retention
from monarch_titan.checkpoints.folder.history import RunHistory, RunStart
from monarch_titan.checkpoints.folder.retention import expired, holding, retire
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.control.events import BucketNotFreed, Resumed
from monarch_titan.resume import branch
from tests.support.buckets import steps_in
from tests.support.checkpoints import save
from tests.support.threads.actions import kill
from tests.support.threads.run import ALONE, CHECKPOINTS

SAVING = (ALONE, CHECKPOINTS, "checkpoint.interval=4")


@pytest.mark.parametrize(
    ("limits", "keep", "old"),
    [
        ({1: 2, 2: 2, 3: 2, 4: 2}, 2, [1, 2]),
        ({1: 0, 2: 5, 3: 2, 4: 2, 5: 2}, 2, [3]),
        ({1: 2, 2: 2, 3: 3, 4: 3}, 3, [1]),
        ({1: 2, 2: 2, 3: 2}, 0, []),
    ],
)
def test_lower_limit_deletes_no_earlier_step(limits, keep, old):
    assert expired(RunHistory(), limits, keep) == old


def test_lower_limit_of_an_abandoned_start_keeps_no_later_step():
    starts = (RunStart(id=str(step), step=step, keep=keep, torchtitan=3) for step, keep in ((0, 3), (9, 2), (1, 3)))
    assert expired(RunHistory(tuple(starts)), dict.fromkeys(range(1, 6), 3), 3) == [2]


@pytest.mark.slow
@pytest.mark.parametrize("url", [(), ("checkpoint.folder=s3://runs/a",)], ids=["disk", "bucket"])
@pytest.mark.last_case_in_ci
def test_limit_that_is_lowered_in_the_runs_own_file_keeps_the_earlier_steps(run, bucket, url):
    run.train(*SAVING, *url, "checkpoint.keep_latest_k=0")
    config = run.folder / "config.toml"
    config.write_text(config.read_text().replace("keep_latest_k = 0", "keep_latest_k = 2"))
    for steps in (12, 16, 20):
        run.train(f"training.steps={steps}", config=config)
        assert any("keep_latest_k = 0 stay" in note for note in run.events(Resumed, "notes")[0]) == (steps == 12)
    assert RunFolder(run.folder).steps() == [4, 8, 16, 20]
    assert steps_in(bucket) == ([20, 16, 8] if url else [])


def test_steps_that_a_lower_limit_has_kept_stay_when_it_is_raised_again(run):
    for keep, steps in ((3, 8), (2, 12), (3, 24)):
        run.train(*SAVING, f"checkpoint.keep_latest_k={keep}", f"training.steps={steps}")
    assert RunFolder(run.folder).steps() == [4, 8, 16, 20, 24]


def test_file_that_is_edited_during_a_run_does_not_reach_its_steps(run):
    def edit(replica):
        config = run.folder / "config.toml"
        config.write_text(config.read_text().replace("keep_latest_k = 0", "keep_latest_k = 2"))
        kill(replica)

    run.before(step=6, replica=0, do=edit)
    run.train(*SAVING, "checkpoint.keep_latest_k=0")
    assert "keep_latest_k = 0" in (run.checkpoint(8) / "config.toml").read_text()


def test_hold_of_a_killed_command_ends_by_itself(tmp_path, monkeypatch):
    first = save(tmp_path, 1)
    monkeypatch.setattr(retention, "HOLD_SECONDS", -1)
    with holding([first]):
        assert [path.name for path in retire(tmp_path, 2, 1, lambda _: 1, RunHistory())] == ["step-1.deleted"]


def test_branch_keeps_the_step_that_it_copies(tmp_path, monkeypatch):
    folder = tmp_path / "run/replica_0/checkpoint"
    save(folder, 1)
    link = branch.link_or_copy

    def while_the_run_goes_on(source, target):
        assert retire(folder, 9, 1, lambda _: 1, RunHistory()) == []
        link(source, target)

    monkeypatch.setattr(branch, "link_or_copy", while_the_run_goes_on)
    assert branch.branch(tmp_path / "run", None, tmp_path / "new", print) == 1
    assert retire(folder, 9, 1, lambda _: 1, RunHistory()) != []


def test_bucket_keeps_the_step_that_is_being_downloaded_and_only_needed_files_are(here, bucket, tmp_path):
    here.start(keep=2)
    here.train(5, ranks=2)

    def while_the_run_goes_on(checkpoint, url):
        here.train(10, 15, 20)
        assert steps_in(bucket) == [20, 15, 5]
        return {"__1_0.distcp"}

    checkpoint, _ = download_weights(bucket.url, None, tmp_path / "download", print, while_the_run_goes_on)
    assert [path.name for path in checkpoint.glob("*.distcp")] == ["__1_0.distcp"]
    here.train(25)
    assert steps_in(bucket) == [25, 20]


def test_refusal_to_delete_is_no_failed_upload_whatever_its_type(here, store, monkeypatch):
    def refuse(paths):
        raise OSError("Forbidden")  # as gcsfs does

    here.start(keep=2)
    here.train(5, 10)
    monkeypatch.setattr(store, "rm", refuse)
    here.save(15)
    assert any(isinstance(event, BucketNotFreed) and "refused to delete" in event.reason for event in here.upload())


@pytest.mark.parametrize(
    ("changes", "is_ours"),
    [
        ({"changed": True}, True),
        ({"new_folder": True}, True),
        ({"changed": True, "new_folder": True}, False),
        ({"folder": "/other"}, False),
    ],
)
def test_experiment_in_an_empty_folder_at_the_same_path_may_not_delete_the_first_runs_steps(changes, is_ours):
    same = {"keep": 2, "torchtitan": 3, "folder": "/run"}
    first = RunStart(id="a", step=0, **same)
    second = RunStart(id="b", step=8, **same | changes)
    third = RunStart(id="c", step=12, **same | {"folder": second.folder})
    assert RunHistory((first, second)).is_ours(first) == is_ours
    assert RunHistory((first, second, third)).is_ours(first) == is_ours, "nor may the experiment's next start"
