"""Which steps reach a bucket, in which order their objects do, and which are deleted."""

import hashlib
import shutil

import pytest

from monarch_titan.checkpoints.bucket.layout import StepIndex
from monarch_titan.checkpoints.bucket.objects import BucketError
from monarch_titan.checkpoints.folder.history import RunHistory
from monarch_titan.checkpoints.folder.retention import retire
from monarch_titan.control.events import BucketNotFreed
from monarch_titan.titan import installed
from tests.support.buckets import name_of, steps_in, unreachable


def replicas_in(bucket, step):
    return list(StepIndex.read(bucket, name_of(bucket, step)).parts)


def test_newest_step_is_uploaded_with_each_content_once_and_its_index_last(here, bucket, store):
    here.save(5)
    here.save(10)
    store.changes.clear()
    started, uploaded = here.upload()
    name = name_of(bucket, 10)
    contents = {*here.files(10, 0).values(), *here.files(10, 1).values()}
    assert sorted(store.changes[:-2]) == sorted(f"{name}/{hashlib.sha256(each).hexdigest()}" for each in contents)
    assert store.changes[-2:] == [f"{name}.json", "history.json"], "a rule of expiry takes the history last"
    assert started.bytes == uploaded.bytes == sum(map(len, contents))
    assert (uploaded.step, uploaded.url) == (10, f"s3://runs/a/{name}")
    assert here.upload() == []
    assert not any(here.run.transfers.iterdir())


def test_failed_upload_leaves_no_step_and_the_next_replaces_a_short_object(here, bucket, store, monkeypatch):
    here.save(5)
    with monkeypatch.context() as patch, pytest.raises(BucketError, match="no route"):
        patch.setattr(store, "open", unreachable)
        here.upload()
    assert steps_in(bucket) == []
    metadata = f"{name_of(bucket, 5)}/{hashlib.sha256(b'train_state').hexdigest()}"
    bucket.write(metadata, "train")
    here.upload()
    assert bucket.read(metadata) == b"train_state"


def test_step_waits_for_its_members_until_the_next_or_the_end_and_a_late_part_is_added(here, bucket):
    here.save(5, replicas=[0])
    assert here.upload() == []
    here.save(10, replicas=[0])
    here.upload()
    assert steps_in(bucket) == [5]
    here.upload(ended=True)
    assert steps_in(bucket) == [10, 5]
    here.save(10, replicas=[1])
    assert here.upload()[-1].bytes == len(here.files(10, 1)["seal-0.json"])
    assert replicas_in(bucket, 10) == [0, 1]


def test_step_that_a_start_continues_is_uploaded_but_not_one_that_it_has_passed_over(here, bucket):
    here.save(5, replicas=[0])
    first = here.saved.start
    here.start()
    here.save(10, replicas=[0], start=first)
    here.upload(ended=True)
    assert steps_in(bucket) == [5]


def test_state_without_the_last_outer_step_is_not_uploaded(here, bucket):
    here.save(5, replicas=[0])
    for step in (5, 6):
        here.save(step, replicas=[1], outer_step=0, state="alone", within_window=True)
    here.upload(ended=True)
    assert steps_in(bucket) == [5]
    assert replicas_in(bucket, 5) == [0]


def test_of_two_states_at_one_outer_step_that_of_a_start_is_uploaded(here, bucket):
    here.save(5, replicas=[0], state="a")
    here.save(5, replicas=[1, 2], state="b")
    here.upload(ended=True)
    assert replicas_in(bucket, 5) == here.saved.choose().replicas == [1, 2]


def test_step_that_a_start_continues_waits_for_no_member(here, bucket):
    here.save(5, replicas=[0])
    here.start()
    here.upload()
    assert steps_in(bucket) == [5]


def test_unfinished_upload_of_a_kept_step_is_continued(here, bucket):
    here.save(5)
    (here.step_dir(5) / "KEEP").touch()
    bucket.write(f"{name_of(bucket, 5)}/{hashlib.sha256(b'train_state').hexdigest()}", "train_state")
    here.save(10)
    contents = {*here.files(5, 0).values(), *here.files(5, 1).values()}
    assert here.upload()[-1].bytes == sum(map(len, contents - {b"train_state"}))


def test_part_that_was_damaged_on_disk_is_reported_and_left_out(here, bucket):
    here.save(5, replicas=[0])
    here.save(5, replicas=[1], options={"a": 1})
    (here.step_dir(5, 1) / "options.json").write_text('{"a": 2}')
    with pytest.raises(BucketError, match=r"replica_1/checkpoint/step-5/options\.json has changed"):
        here.upload()
    assert replicas_in(bucket, 5) == [0]
    assert hashlib.sha256(b'{"a": 1}').hexdigest() not in bucket.sizes(name_of(bucket, 5))


def test_step_that_retention_deletes_during_its_upload_still_arrives(here, bucket):
    here.save(5, replicas=[0])
    here.upload(report=lambda event: shutil.rmtree(here.step_dir(5), ignore_errors=True), ended=True)
    assert steps_in(bucket) == [5]


def test_old_steps_lose_their_index_first_and_older_unfinished_uploads_go_too(here, bucket, store):
    here.start(keep=2)
    for step in (3, 20):
        bucket.write(f"{name_of(bucket, step)}/unfinished", "")
    here.train(5, 10)
    store.changes.clear()
    here.train(15)
    assert steps_in(bucket) == [15, 10]
    assert next(name for name in store.changes if name.startswith("step-5.")).endswith(".json")
    assert [step for step in (3, 5, 10, 15, 20) if bucket.sizes(name_of(bucket, step))] == [10, 15, 20]


def test_kept_step_is_uploaded_and_stays_also_without_its_folder(here, bucket):
    here.start(keep=1)
    here.save(5)
    (here.step_dir(5) / "KEEP").touch()
    here.train(10)
    shutil.rmtree(here.step_dir(5))
    here.train(15)
    assert steps_in(bucket) == [15, 5]


@pytest.mark.parametrize(
    ("keep", "torchtitan", "left"), [(1, 3, [10]), (0, 3, [10, 5]), (2, 3, [10, 5]), (1, 4, [10, 5])]
)
def test_neither_a_lower_limit_nor_another_torchtitan_deletes_earlier_steps(
    here, bucket, monkeypatch, keep, torchtitan, left
):
    monkeypatch.setattr(installed, "weights_layout", lambda: 3)
    here.start(keep=keep)
    here.train(5)
    monkeypatch.setattr(installed, "weights_layout", lambda: torchtitan)
    here.start(keep=1)
    here.train(10)
    assert steps_in(bucket) == left


def test_steps_after_the_newest_local_one_do_not_count(here, bucket):
    here.start(keep=1)
    bucket.write(f"{name_of(bucket, 10)}.json", "")
    here.train(5)
    assert steps_in(bucket) == [10, 5]


def test_run_that_another_start_has_taken_over_deletes_and_uploads_nothing_more(here, elsewhere, bucket, store):
    here.start(keep=1)
    here.train(5)
    here.save(10)
    here.freeze()
    with pytest.raises(BucketError, match=f"the run in {elsewhere.path} on .* is training there"):
        here.upload(report=lambda event: elsewhere.start(download=False))
    assert steps_in(bucket) == [5]
    elsewhere.train(7)
    elsewhere.stop()
    store.changes.clear()
    here.saved.remote.owner.renew()
    with pytest.raises(BucketError, match="another run, or this run in another dump_folder"):
        here.train(15)
    assert store.changes == []


def test_run_gets_its_url_back_from_a_start_that_has_saved_nothing(here, elsewhere, bucket):
    here.train(5)
    here.freeze()
    elsewhere.start()
    elsewhere.stop()
    here.train(10)
    assert steps_in(bucket) == [10, 5]


def test_steps_of_another_folder_are_neither_deleted_nor_replaced(here, elsewhere, bucket):
    here.start(keep=1)
    here.train(5)
    here.stop()
    index = StepIndex.read(bucket, name_of(bucket, 5))
    assert f"that were saved in {here.path} stay there" in elsewhere.start(keep=1).notes[0]
    for replica in (0, 1):
        shutil.rmtree(elsewhere.step_dir(5, replica))
    elsewhere.train(5, 10, 15, state="other")
    assert steps_in(bucket) == [15, 5]
    assert StepIndex.read(bucket, name_of(bucket, 5)) == index


def test_same_folder_on_a_new_cluster_applies_the_limit_to_its_earlier_steps(here, bucket):
    here.start(keep=1)
    here.train(5)
    here.lose()
    here.start(keep=1)
    here.train(10)
    assert steps_in(bucket) == [10]


def test_deleted_mark_leaves_the_bucket_too_but_not_one_that_a_user_has_put_there(here, bucket):
    def retired_here():
        return [path.name for path in retire(here.run.checkpoints(0), 15, 1, lambda step: 1, RunHistory())]

    here.start(keep=1)
    bucket.write(f"{name_of(bucket, 10)}/KEEP", "")
    for step in (5, 10):
        here.save(step)
        (here.step_dir(step) / "KEEP").touch()
    here.upload()
    for step in (5, 10):
        (here.step_dir(step) / "KEEP").unlink()
    assert retired_here() == ["step-10.deleted"], "the bucket would never learn of it"
    here.train(15)
    assert steps_in(bucket) == [15, 10]
    assert "step-5.deleted" in retired_here()


@pytest.mark.parametrize(("call", "reason"), [("rm", "refused to delete"), ("is_bucket_versioned", "keeps deleted")])
def test_deletion_that_frees_nothing_is_reported(here, store, monkeypatch, call, reason):
    monkeypatch.setattr(store, call, lambda _: True, raising=False)
    here.start(keep=1)
    here.train(5)
    here.save(10)
    assert reason in next(event for event in here.upload() if isinstance(event, BucketNotFreed)).reason


def test_slow_upload_skips_to_the_newest_step(here, bucket):
    def train_on(event):
        if not here.step_dir(20).exists():
            here.save(20)
            here.save(30)

    here.save(10)
    here.upload(report=train_on)
    assert steps_in(bucket) == [30, 10]


@pytest.mark.parametrize("alone", [20, 23])
@pytest.mark.parametrize("first", [0, 1])
def test_committed_outer_step_wins_over_a_replica_that_saved_alone(here, alone, first):
    here.start(keep=1)
    saves = {0: (20, {"outer_step": 2}), 1: (alone, {"outer_step": 1, "state": "b", "within_window": True})}
    for replica in (first, 1 - first):
        here.train(saves[replica][0], replicas=[replica], members=1, **saves[replica][1])
    here.lose()
    assert here.start().outer_step == 2


def test_restart_abandons_the_later_steps(here, bucket):
    here.train(10, 20)
    here.saved.return_to(here.saved.choose(10), [0, 1])
    here.upload()
    assert steps_in(bucket) == [10]
