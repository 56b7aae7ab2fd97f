"""What a start or an export takes from a bucket, and which buckets it refuses."""

import errno
import hashlib
import secrets
import shutil

import pytest

from monarch_titan.checkpoints.bucket import objects, owner
from monarch_titan.checkpoints.bucket.download import download_weights
from monarch_titan.checkpoints.bucket.layout import StepIndex, read_history
from monarch_titan.checkpoints.bucket.objects import Bucket, StoredFile
from monarch_titan.checkpoints.bucket.run_bucket import require_no_run
from monarch_titan.checkpoints.folder.step_files import verified
from monarch_titan.errors import ConfigError
from monarch_titan.resume.read_only import look
from monarch_titan.resume.run import SavedRun
from tests.support.buckets import Folder, damage, name_of, steps_in, unreachable
from tests.support.checkpoints import save


def test_empty_folder_gets_the_newest_step_with_its_hard_links(here, elsewhere, monkeypatch):
    here.train(5)
    here.save(10)
    (here.step_dir(10, 1) / "__0_0.distcp").unlink()
    (here.step_dir(10, 1) / "__0_0.distcp").hardlink_to(here.step_dir(10) / "__0_0.distcp")
    here.upload()
    monkeypatch.setattr(objects, "BLOCK_BYTES", 150)
    here.stop()
    elsewhere.start(download=False)
    assert not list(elsewhere.path.rglob("*.distcp")), "the hosts download them"
    elsewhere.start()  # which continues an interrupted download
    assert elsewhere.events[0].url.startswith("s3://runs/a/step-10.")
    positions = (here.step_dir(10, 1) / "data-0.pickle").stat().st_size  # the controller gets those of replica 0
    assert elsewhere.events[0].bytes == elsewhere.hosts[0].bytes == 200 + positions
    assert [elsewhere.files(10, replica) for replica in (0, 1)] == [here.files(10, replica) for replica in (0, 1)]
    assert [path.name for path in elsewhere.step_dir(10).iterdir() if path.stat().st_nlink > 1] == ["__0_0.distcp"]
    assert not elsewhere.step_dir(5).exists()
    elsewhere.start()
    assert elsewhere.upload() == elsewhere.events == elsewhere.resumed.ignored == []


def test_newer_local_step_needs_no_download(here):
    here.train(5)
    here.save(10)
    shutil.rmtree(here.step_dir(5))
    here.start()
    assert not here.step_dir(5).exists()


def test_damaged_local_part_is_moved_aside_and_replaced(here):
    here.train(5)
    (here.step_dir(5, 1) / ".metadata").write_text("TRAIN_STATE")
    assert here.start().ignored == ["replica_1/checkpoint/step-5: damaged, now in checkpoint_aside_1"]
    assert here.resumed.replicas == [0, 1]


def test_damaged_and_missing_objects_cost_only_the_parts_that_need_them(here, elsewhere, bucket):
    here.train(5, 10, 15)
    here.stop()
    bucket.write(f"{name_of(bucket, 15)}.json", "{")
    bucket.delete([f"{name_of(bucket, 10)}/{hashlib.sha256(b'train_state').hexdigest()}"])
    damage(bucket, 5, replica=0)
    assert [line.rpartition(": ")[2] for line in elsewhere.start().ignored[:3]] == [
        "its index is missing or damaged",
        ".metadata of replica 0, 1 is missing or damaged",
        "seal-0.json of replica 0 is missing or damaged",
    ]
    assert (elsewhere.resumed.step, elsewhere.resumed.replicas) == (5, [0, 1])
    assert "replica 0 loads the checkpoint of replica 1" in " ".join(elsewhere.resumed.notes)


def test_run_does_not_begin_again_because_all_its_steps_are_damaged(here, elsewhere, bucket):
    here.train(5)
    damage(bucket, 5, replica=0, file=".metadata")
    here.stop()
    with pytest.raises(ConfigError, match="must have no checkpoints or one to resume from"):
        elsewhere.start()


def test_earlier_step_abandons_the_later_ones_and_the_first_folder_keeps_them(here, elsewhere, bucket):
    here.train(5, 10)
    here.stop()
    abandoned = name_of(bucket, 10)
    assert elsewhere.start(step=5).ignored[0].startswith(f"s3://runs/a: {abandoned}, newer than step 5, stay until")
    elsewhere.train(10, state="other")
    elsewhere.stop()
    own = here.files(10)
    with pytest.raises(ConfigError, match="from step 5, and this folder has its own step 10: use another URL"):
        here.start()
    assert Folder(here.path, Bucket("s3://runs/b")).start().step == 10
    assert here.files(10) == own
    assert StepIndex.read(bucket, abandoned) is not None


def test_folder_takes_no_step_of_another_folder(here, elsewhere):
    here.train(5)
    here.stop()
    elsewhere.start()
    elsewhere.train(10)
    elsewhere.stop()
    with pytest.raises(ConfigError, match=f"has resumed from step 5 in {elsewhere.path}: use another URL"):
        here.start()


def test_folder_follows_the_same_command_on_another_cluster(here, tmp_path):
    here.train(5)
    shutil.copytree(here.path, tmp_path / "first cluster")
    here.lose()
    here.start()
    here.train(10)
    here.lose()
    (tmp_path / "first cluster").rename(here.path)
    assert here.start().step == 10


def test_start_that_has_saved_nothing_takes_nothing(here, elsewhere, bucket):
    here.train(5, 10)
    here.save(15)
    here.kill()
    elsewhere.start(step=5)
    elsewhere.kill()
    assert here.start().step == 15
    assert steps_in(bucket) == [10, 5]


@pytest.mark.parametrize("copied", [False, True])
def test_url_of_a_live_run_is_refused_and_can_only_be_read(here, elsewhere, store, copied):
    here.train(5)
    if copied:
        shutil.copytree(here.path, elsewhere.path, dirs_exist_ok=True)
    ways = "stop that run, use another URL for a new run, or begin an experiment with monarch-titan branch s3://runs/a"
    with pytest.raises(ConfigError, match=f"the run in {here.path} on .* is training there: {ways}"):
        elsewhere.start()
    here.start()
    here.train(10)
    store.changes.clear()
    assert elsewhere.start(saves=False).step == 10
    elsewhere.stop()
    assert store.changes == []


@pytest.mark.parametrize(
    ("end", "same_folder", "seconds"), [("stop", False, 0), ("kill", True, 0), ("kill", False, 60)]
)
def test_only_another_folder_waits_for_a_killed_run(here, elsewhere, end, same_folder, seconds):
    here.train(5)
    getattr(here, end)()
    assert (here if same_folder else elsewhere).start().step == 5
    assert owner.time.monotonic() == seconds


def test_start_that_is_overtaken_during_its_checks_is_refused_and_leaves_nothing(here, elsewhere, bucket):
    here.train(5)
    here.stop()
    late = SavedRun(elsewhere.run, bucket, saves=True)
    late.open()
    point = late.choose()
    here.start()
    with pytest.raises(ConfigError, match="is training there"):
        late.begin(point, [0], keep=0)
    late.close()
    assert list(elsewhere.path.iterdir()) == []


def test_old_copy_that_starts_during_an_outage_abandons_no_step_of_the_run(here, elsewhere, bucket, store, monkeypatch):
    here.train(5)
    shutil.copytree(here.path, elsewhere.path, dirs_exist_ok=True)
    here.train(10)
    here.stop()
    with monkeypatch.context() as patch:
        patch.setattr(store, "cat_file", unreachable)
        elsewhere.start()
    with pytest.raises(OSError, match=f"it has step 10 of {here.path}"):
        elsewhere.train(7)
    with pytest.raises(ConfigError, match=f"it has step 10 of {here.path}"):
        elsewhere.start()
    assert steps_in(bucket) == [10, 5]


@pytest.mark.parametrize("has_own", [False, True])
def test_step_of_another_run_begins_a_new_run_but_joins_none(here, tmp_path, has_own):
    other = Folder(tmp_path / "other", None)
    other.start()
    first = other.saved.history.run
    here.save(10)
    shutil.copytree(here.step_dir(10), other.step_dir(10))
    if has_own:
        other.save(5)
        with pytest.raises(ConfigError, match="another run has saved replica_0/checkpoint/step-10: move it away"):
            other.start()
    else:
        assert other.start().step == other.start().step == 10
        assert other.saved.history.run not in (first, here.saved.history.run)


@pytest.mark.parametrize("has_url", [False, True])
def test_checkpoints_in_a_folder_of_another_name_refuse_a_new_run(tmp_path, bucket, has_url):
    save(tmp_path / "replica_0/ckpt", 10)
    with pytest.raises(ConfigError, match="or rename each replica's ckpt to checkpoint"):
        Folder(tmp_path, bucket if has_url else None).start()


def test_look_gives_the_buckets_step_without_a_trace_and_outlasts_an_outage(
    here, elsewhere, bucket, store, monkeypatch
):
    here.train(5, options={"a": 1})
    store.changes.clear()
    with look(elsewhere.run, bucket.url) as point:
        assert (point.step, point.options["a"]) == (5, 1)
    assert store.changes == list(elsewhere.path.iterdir()) == []
    monkeypatch.setattr(store, "cat_file", unreachable)
    with look(elsewhere.run, bucket.url) as point:
        assert point.notes[0].startswith("this is checked as a new run, because checkpoint.folder must be reachable")


def test_torchrun_gets_no_url_of_a_run(here):
    require_no_run("s3://runs/b", "checkpoint.folder")
    with pytest.raises(ConfigError, match="must have no run of monarch-titan under torchrun"):
        require_no_run("s3://runs/a", "checkpoint.folder")


@pytest.mark.parametrize(("outer_step", "chosen"), [(0, 5), (1, 7)])
def test_step_that_a_replica_has_saved_alone_yields_to_a_later_outer_step(here, elsewhere, outer_step, chosen):
    here.train(5, replicas=[0])
    shutil.rmtree(here.step_dir(5))
    here.train(6, 7, replicas=[1], outer_step=outer_step, within_window=True)
    here.stop()
    elsewhere.start()
    assert elsewhere.resumed.step == chosen
    assert elsewhere.step_dir(5).exists() == (chosen == 5)


@pytest.mark.parametrize("has_history", [False, True])
def test_folder_of_another_run_is_refused(here, elsewhere, has_history):
    here.stop()
    elsewhere.save(5)
    if has_history:
        Folder(elsewhere.path, None).start()
    with pytest.raises(ConfigError, match="must be empty or belong to the run in"):
        elsewhere.start()


def test_run_that_gets_a_bucket_later_uploads_its_step_under_its_first_start(elsewhere, bucket):
    elsewhere.save(5, replicas=[0])
    elsewhere.start()
    elsewhere.start()
    assert elsewhere.upload()[-1].url == f"s3://runs/a/step-5.{read_history(bucket).run}"


@pytest.mark.parametrize(
    ("name", "text", "rule"),
    [
        ("step-5/.metadata", "", "have no checkpoints but a run's own"),
        ("history.json", '{"layout": 3}', "has layout 3, and this version reads up to 2: update monarch-titan"),
        ("history.json", "{", "have an intact history.json"),
        ("history.json", '{"starts": [{"id": "a", "step": "5", "keep": 0, "torchtitan": 3}]}', "have an intact"),
    ],
)
def test_bucket_with_other_contents_is_refused(elsewhere, bucket, name, text, rule):
    bucket.write(name, text)
    with pytest.raises(ConfigError, match=rule):
        elsewhere.start()


def test_misspelled_bucket_is_not_taken_for_an_empty_one(bucket, tmp_path):
    with pytest.raises(ConfigError, match="there is no bucket rnus"):
        Folder(tmp_path / "run", Bucket("s3://rnus/a")).start()


@pytest.mark.parametrize(("call", "rule"), [("ls", "be reachable"), ("pipe_file", "be writable")])
def test_outage_stops_only_a_start_without_a_checkpoint(here, elsewhere, store, monkeypatch, call, rule):
    here.save(5)
    monkeypatch.setattr(store, call, unreachable)
    assert ("is unreachable" in "".join(here.start().notes)) == (call == "ls")
    assert [start.step for start in here.run.history().starts] == [0, 5]
    here.stop()
    with pytest.raises(ConfigError, match=rule):
        elsewhere.start()


@pytest.mark.parametrize(("name", "sha256"), [("../a", "0"), ("a", "../0")])
def test_index_with_a_path_counts_as_damaged(bucket, name, sha256):
    part = {name: StoredFile(size=1, sha256=sha256, shared=False)}
    StepIndex(parts={0: part}, outer_step=1, within_window=False).write(bucket, "step")
    assert StepIndex.read(bucket, "step") is None


def test_export_takes_one_intact_part_that_has_the_global_weights(here, bucket, tmp_path):
    def exported(url, step=None):
        part, _ = download_weights(url, step, tmp_path / "staging", say=print)
        (manifest,) = verified(part)
        return manifest.batches, manifest.replica

    here.train(5, 10)
    here.train(12, within_window=True)
    damage(bucket, 10, replica=0)
    assert exported(bucket.url) == (10, 1)
    assert exported(bucket.url, 5) == exported(f"{bucket.url}/{name_of(bucket, 5)}/") == (5, 0)
    with pytest.raises(ConfigError, match=r"have a whole checkpoint of step 7.*its steps are 5, 10, 12"):
        exported(bucket.url, 7)


def test_file_system_without_hard_links_gets_copies(here, elsewhere, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EPERM, "no links")

    monkeypatch.setattr("os.link", refuse)
    here.train(5)
    here.stop()
    elsewhere.start()
    assert elsewhere.files(5) == here.files(5)


def test_damaged_history_on_either_side_is_replaced_by_the_other(here, bucket):
    here.train(5)
    bucket.write("history.json", "[]")
    with pytest.raises(ConfigError, match=r"replace it with starts\.json of the run's last dump_folder"):
        here.start()
    bucket.write("history.json", here.run.starts.read_text())
    here.run.starts.write_text("")
    with pytest.raises(ConfigError, match=r"replace it with history\.json of s3://runs/a"):
        here.start()
    here.run.starts.write_bytes(bucket.read("history.json"))
    assert here.start().step == 5


def test_evaluation_follows_a_run_that_has_moved(here, elsewhere, bucket, tmp_path):
    evaluation = Folder(tmp_path / "evaluation", bucket)
    for step, folder in ((10, here), (20, elsewhere)):
        folder.start()
        folder.train(step)
        folder.stop()
        assert evaluation.start(saves=False).step == step
        evaluation.stop()


def test_snapshot_of_a_live_runs_volume_is_refused(here, bucket, monkeypatch):
    here.start()
    here.train(10)
    monkeypatch.setattr("socket.gethostname", secrets.token_hex)
    with pytest.raises(ConfigError, match="is training there"):
        Folder(here.path, bucket).start()
