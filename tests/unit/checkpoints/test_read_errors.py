"""An I/O error is neither damage nor absence, and a file that was announced is waited for."""

import shutil
import tarfile
from types import SimpleNamespace

import pytest

from monarch_titan.checkpoints.bucket.layout import StepIndex
from monarch_titan.checkpoints.folder.history import RunHistory
from monarch_titan.checkpoints.folder.retention import retire
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.cli.main import main
from monarch_titan.control.events import CheckpointSaved, Resumed, RunStarted
from monarch_titan.launch.agents.agent_connection import ControllerEndpoint
from monarch_titan.launch.agents.ownership import claim
from monarch_titan.resume.run import SavedRun
from monarch_titan.runtime import shared_files, timeouts
from monarch_titan.runtime.shared_files import UnreadablePath
from monarch_titan.training.saving import background
from tests.simulators.nfs.imitation import Imitation
from tests.support import RELEASED_RUNS
from tests.support.buckets import Folder, name_of
from tests.support.checkpoints import save
from tests.support.threads.reference import Reference
from tests.support.threads.run import CHECKPOINTS

pytestmark = pytest.mark.slow

SAVING = (CHECKPOINTS, "checkpoint.interval=4")

READ_AT_A_START = [
    *("step-8/seal-0.json", "step-8/__0_share0", "step-8/options.json", "step-8/config.toml", "step-8/data-0.pickle"),
    *("replica_1/checkpoint/step-8", "replica_0/checkpoint", "run/starts.json", "run/config.toml", "run/run.lock"),
]


def pass_time_in(imitation, monkeypatch):
    """Give reads their real limits, on a clock that only their pauses advance. Its ``at`` has actions by time."""
    clock = SimpleNamespace(now=0.0, at={})

    def sleep(seconds):
        clock.now += seconds
        imitation.advance(seconds)
        clock.at.pop(clock.now, lambda: None)()

    monkeypatch.setattr(shared_files, "time", SimpleNamespace(monotonic=lambda: clock.now, sleep=sleep))
    monkeypatch.setattr("monarch_titan.checkpoints.folder.announced.time", shared_files.time)
    for name in ("READ_RETRY_SECONDS", "VISIBLE_SECONDS"):
        monkeypatch.setattr(shared_files, name, getattr(timeouts, name))
    return clock


def files_of(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.name != "run.lock"}


@pytest.mark.parametrize("text", READ_AT_A_START)
@pytest.mark.not_in_ci
def test_start_outlasts_a_short_error_and_a_lasting_one_changes_nothing(run, monkeypatch, text):
    run.train(*SAVING)
    run_ids = run.events(RunStarted, "run_id")
    before = files_of(run.folder / "replica_0/checkpoint")
    with Imitation(run.folder) as imitation:
        clock = pass_time_in(imitation, monkeypatch)
        repair = imitation.fail(text)
        with pytest.raises(UnreadablePath, match="cannot be accessed: Input/output error"):
            run.train(*SAVING, "training.steps=12")
        repair()
        assert files_of(run.folder / "replica_0/checkpoint") == before
        clock.at[clock.now + 20] = imitation.fail(text)
        run.train(*SAVING, "training.steps=12")
    assert [(each.step, each.ignored, each.replicas) for each in run.events(Resumed)] == [(8, [], [0, 1])]
    assert run.events(RunStarted, "run_id") == run_ids
    run.assert_weights(Reference().windows(3))


@pytest.mark.parametrize("text", ["step-10/seal-1.json", "step-10/__1_0.distcp", "replica_0/checkpoint"])
def test_branch_takes_no_older_step_after_an_error(tmp_path, capsys, text):
    for step in (5, 10):
        save(tmp_path / "run/replica_0/checkpoint", step)
    with Imitation(tmp_path) as imitation:
        imitation.fail(text)
        assert main(["branch", str(tmp_path / "run"), str(tmp_path / "new")]) != 0
    (line,) = capsys.readouterr().err.splitlines()
    assert "cannot be accessed: Input/output error" in line and not (tmp_path / "new").exists()


@pytest.mark.parametrize(("text", "old"), [("step-1/KEEP", 2), ("step-3/seal-0.json", 1)])
def test_step_that_cannot_be_read_is_not_deleted_and_does_not_count(tmp_path, caplog, text, old):
    for step in (1, 2, 3):
        save(tmp_path, step)
    with Imitation(tmp_path) as imitation:
        imitation.fail(text)
        assert [path.name for path in retire(tmp_path, 4, 2, lambda _: 2, RunHistory())] == [f"step-{old}.deleted"]
    assert "is not deleted, because" in caplog.text


@pytest.mark.parametrize("command", ["report", "logs", "attach"])
def test_view_outlasts_a_short_error_and_reports_a_lasting_one_in_a_line(tmp_path, monkeypatch, capsys, command):
    with tarfile.open(RELEASED_RUNS[3] / "released_run.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    (tmp_path / "released/replica_0/rank_0.log").write_text("a line\n")
    with Imitation(tmp_path) as imitation:
        clock = pass_time_in(imitation, monkeypatch)
        clock.at[2] = imitation.fail("rank_0.log" if command == "logs" else "events.jsonl")
        assert main([command, str(tmp_path / "released")]) == 0
        assert clock.now == 2
        capsys.readouterr()
        imitation.fail("events.jsonl")
        assert main([command, str(tmp_path / "released")]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert "events.jsonl cannot be accessed: Input/output error" in line


def test_rank_that_cannot_tell_whether_a_step_is_complete_does_not_write_into_it(run):
    run.train(*SAVING)
    with Imitation(run.folder) as imitation:
        assert background._has_manifest(run.checkpoint(8)) and background._has_manifest(run.checkpoint(9)) is False
        imitation.fail("seal-0.json")
        assert background._has_manifest(run.checkpoint(8)) is None


@pytest.mark.parametrize("text", ["hosts.json", "owner.json"])
def test_new_controller_does_not_forget_the_jobs_of_the_last(tmp_path, text):
    claim(tmp_path)
    ControllerEndpoint(address="host", port=1, token="secret", jobs={"replica0": "17"}).write(tmp_path)
    with Imitation(tmp_path) as imitation, pytest.raises(UnreadablePath):
        imitation.fail(text)
        ControllerEndpoint.read(tmp_path)


def saved_event(replica, step):
    return CheckpointSaved(replica=replica, step=step, outer_step=2, members=2, seconds=0, paused_seconds=0, bytes=0)


@pytest.fixture
def stubborn(tmp_path, monkeypatch):
    """A file system on which only time refreshes a host's view."""
    with Imitation(tmp_path, opening_refreshes=False) as imitation:
        pass_time_in(imitation, monkeypatch)
        yield imitation


def test_restart_waits_for_the_step_that_replicas_have_announced(tmp_path, stubborn):
    saved = SavedRun(run := RunFolder(tmp_path))
    save(run.checkpoints(0), 5)
    stubborn.advance(60)
    assert saved.choose().step == 5
    with stubborn.host("ranks"):
        save(run.checkpoints(0), 10)
    assert saved.choose().step == 5
    saved.announced(saved_event(0, 10))
    assert saved.choose().step == 10


def test_upload_waits_for_the_replicas_that_have_announced_their_step(tmp_path, bucket, stubborn):
    here = Folder(tmp_path / "run", bucket)
    here.start()
    for replica in (0, 1):
        with stubborn.host("ranks"):
            here.save(10, replicas=[replica])
        here.saved.announced(saved_event(replica, 10))
        here.upload(ended=bool(replica))
    assert list(StepIndex.read(bucket, name_of(bucket, 10)).parts) == [0, 1]


def test_announced_step_that_never_appears_fails_the_upload_once(tmp_path, bucket, stubborn):
    here = Folder(tmp_path / "run", bucket)
    here.start()
    here.save(10)
    shutil.rmtree(here.step_dir(10, 1))
    here.saved.announced(saved_event(1, 10))
    with pytest.raises(OSError, match="replica_1/checkpoint/step-10 is saved, but the controller's host"):
        here.upload(ended=True)
    here.upload(ended=True)
    assert list(StepIndex.read(bucket, name_of(bucket, 10)).parts) == [0]


def test_file_that_the_controller_cannot_read_is_not_damaged(tmp_path):
    step = save(RunFolder(tmp_path).step_dir(0, 4).parent, 4)
    files = SavedRun(RunFolder(tmp_path)).files
    with Imitation(tmp_path) as imitation:
        imitation.fail("__0_0.distcp")
        with pytest.raises(UnreadablePath):
            files.examine(step, "__0_0.distcp")
    assert files.examine(step, "__0_0.distcp") is None
    assert list(files.usable_replicas(4)) == [0]
