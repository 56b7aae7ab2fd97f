"""The data of whole trainers: each batch is trained once, as shards end, change hands and are divided again."""

import json
import shutil

import pytest

from monarch_titan.control.events import BatchesSkipped, DataEnded, Step
from monarch_titan.control.trainer_reports import (
    ShardOpened,
)
from monarch_titan.errors import ConfigError
from monarch_titan.rank import data_position
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.training.trainer import rank_of
from tests.support.threads.actions import fall_behind, kill, kill_for
from tests.support.threads.reference import Reference
from tests.support.threads.run import ALONE, CHECKPOINTS, COPIES, SYNCHRONOUS, WITHOUT_PEERS

pytestmark = pytest.mark.slow

DELAY = "fault_tolerance.fragment_sync_delay=1", "fault_tolerance.fragment_update_alpha=0.5"
FINITE = ("dataloader.infinite=false", "training.steps=90")
SHORT_WINDOWS = "fault_tolerance.sync_steps=2"


@pytest.fixture(autouse=True)
def _take_over_shards_after_two_outer_steps(monkeypatch):
    monkeypatch.setattr(data_position, "AWAY_STEPS", 1)
    monkeypatch.setattr(data_position, "AWAY_OUTER_STEPS", 2)


def write_documents(path, count):
    """Write documents that each fill one sample, and return them."""
    texts = [f"{path.stem}{number:06}" for number in range(count)]
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    return texts


def trained_documents(run):
    return sorted(map(ByteTokenizer().decode, run.inputs))


def test_shard_of_an_absent_replica_is_taken_over_and_given_back(run):
    run.before(step=4, replica=1, do=kill_for(outer_steps=3))
    run.train(SHORT_WINDOWS, "training.steps=12")
    expected = Reference().windows(steps=2).windows(2, steps=2, shards={0: 0}).windows(2, steps=2, shards={0: 1})
    expected.heal(1, peer=0)
    run.assert_weights(expected.windows(steps=2))
    assert run.events(ShardOpened, "replica", "shard") == [(0, 1)]


def test_pass_that_outlasts_its_schedule_trains_the_rest_at_the_last_rate(run):
    schedule = "lr_scheduler.total_steps=4", "lr_scheduler.min_lr_factor=0.1", "lr_scheduler.decay_ratio=null"
    rates = []

    def note(replica):
        rates.append(float(rank_of(replica.trainer).lr_schedulers.schedulers[0].get_last_lr()[0]))

    for steps, trained in ((6, range(1, 7)), (90, range(7, 10))):
        for step in trained:
            run.before(step=step, replica=0, do=note)
        options = "dataloader.lengths=[9]", f"training.steps={steps}"
        run.train(*WITHOUT_PEERS, CHECKPOINTS, *FINITE, *schedule, "lr_scheduler.decay_type=linear", *options)
    assert rates[4:] == pytest.approx(5 * [0.1 * rates[0]])


def test_every_shard_is_trained_to_its_end_through_a_resume_and_a_kill(run):
    """Shard 0 ends before the checkpoint, shard 1 ends with a window, and the replica of shard 2 never starts."""
    options = *FINITE, SHORT_WINDOWS, CHECKPOINTS, "monarch.max_replicas=3", "dataloader.lengths=[1,6,3]"
    run.train(*options, "training.steps=2")
    assert run.commits("weight") == [0.5]
    run.before(step=6, replica=1, do=kill)
    run.train(*options)
    expected = Reference()
    expected.train(0, [1])
    expected.train(1, [1, 2])
    expected.outer_step(2)
    expected.windows(steps=2, shards={0: 2, 1: 1})  # replica 0 has no data of its own left
    expected.train(0, [5], shard=2)
    expected.outer_step(6)
    expected.heal(1, peer=0)
    expected.train(1, [7, 8])
    expected.outer_step(8)
    expected.step = 10  # a window without data shows that shard 1 has ended
    run.assert_weights(expected)
    assert run.commits("seen_batches")[-1] == [1, 6, 3]
    assert run.events(DataEnded, "step") == [10, 10]

    run.train(*options)
    run.assert_weights(expected)
    assert run.commits() == []


def test_synchronous_replica_without_data_applies_the_gradients_of_its_peer(run):
    run.train(SYNCHRONOUS, *FINITE, "dataloader.lengths=[3,6]", "training.global_batch_size=2")
    expected = Reference().synchronous_steps(shards=[0, 0, 1, 1]).synchronous_steps(2, shards=[1, 1])
    expected.step = 4
    run.assert_weights(expected)
    assert run.commits("seen_batches")[-1] == [2, 6]
    assert run.events(Step, "step", replica=0) == [1]


def test_single_shard_ends_with_its_last_batch(run):
    run.train(ALONE, *FINITE, "dataloader.lengths=[5]")
    run.assert_weights(Reference(1).windows().windows(steps=1))


def test_data_that_fills_no_step_is_refused(run):
    with pytest.raises(ConfigError, match="the data does not fill one step"):
        run.train(*FINITE, "dataloader.lengths=[0,0]")


def test_skip_beyond_the_end_of_the_data_counts_the_batches_that_exist(run):
    options = *FINITE, CHECKPOINTS, "dataloader.lengths=[5,7]"
    run.train(*options, "training.steps=2")
    run.train(*options, "monarch.skip_data=[2,9]")
    assert sorted(run.events(BatchesSkipped, "shard", "first_batch", "batches")) == [(0, 2, 3), (1, 2, 5)]
    assert run.commits("seen_batches", "skipped_batches") == [([5, 7], 8)]


def test_replica_without_peers_skips_whole_steps_and_only_once(run):
    options = *WITHOUT_PEERS, CHECKPOINTS, COPIES, "training.global_batch_size=2"
    run.train(*options, "training.steps=1")
    run.before(step=4, replica=0, do=kill)
    run.train(*options, "training.steps=4", "monarch.skip_data=[1,3]")
    expected = Reference(1).synchronous_steps(shards=[0, 0])
    expected.next_batch[0] += 6
    run.assert_weights(expected.synchronous_steps(3, shards=[0, 0]))


def test_data_that_has_ended_continues_with_new_files_and_sources_but_not_with_more_replicas(run, tmp_path):
    options = "torchtitan.config=on_texts", *FINITE, CHECKPOINTS
    one_source = f"data.sources=[{{path:'{tmp_path}/first'}}]"
    two_sources = f"data.sources=[{{path:'{tmp_path}/first'}},{{path:'{tmp_path}/second'}}]"
    documents = []
    for file, sources in (("first/m", one_source), ("first/a", one_source), ("second/b", two_sources)):
        documents += write_documents(tmp_path / f"{file}.jsonl", 5)
        run.train(*options, sources)
        assert trained_documents(run) == sorted(documents)
    run.train(*options, two_sources, "monarch.num_replicas=3")
    assert trained_documents(run) == sorted(documents)


def test_step_folder_of_any_replica_is_enough_for_more_replicas(run, tmp_path):
    documents = write_documents(tmp_path / "a.jsonl", 20)
    options = "torchtitan.config=on_texts", f"dataloader.dataset_path='{tmp_path}/a.jsonl'", *FINITE, CHECKPOINTS
    run.train(*options, "training.steps=4")
    kept = run.checkpoint(4, replica=1).rename(tmp_path / "kept")
    shutil.rmtree(run.folder)
    shutil.copytree(kept, run.checkpoint(4, replica=0))
    run.train(*options, "monarch.num_replicas=3", "monarch.recovery.heal_within_window=false")
    assert trained_documents(run) == documents


def test_resharding_repeats_no_batch_that_a_sync_delay_has_left_uncommitted(run, tmp_path):
    documents = write_documents(tmp_path / "a.jsonl", 30)
    options = "torchtitan.config=on_texts", f"dataloader.dataset_path='{tmp_path}/a.jsonl'", *FINITE, CHECKPOINTS
    for replica in range(2):
        run.before(step=5, replica=replica, do=fall_behind)
        run.before(step=5, replica=replica, do=lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        run.train(*options, *DELAY, "checkpoint.interval=4")
    run.train(*options, "monarch.num_replicas=3", "monarch.recovery.heal_within_window=false")
    assert trained_documents(run) == documents


def test_padded_sample_of_a_small_source_hides_nothing_of_a_file_that_is_added_behind_it(run, tmp_path):
    """Three readers take turns with one document's samples. Two are stopped before the sample that ends it."""
    (tmp_path / "texts").mkdir()
    (tmp_path / "texts" / "a.txt").write_text("a" * 18)
    options = "torchtitan.config=on_texts", f"dataloader.dataset_path='{tmp_path}/texts'", *FINITE, CHECKPOINTS
    run.train(*options, "monarch.num_replicas=3", "training.steps=1")
    (tmp_path / "texts" / "b.txt").write_text("b" * 40)
    run.train(*options, "monarch.num_replicas=3")
    text = "".join(trained_documents(run))
    assert (text.count("a"), text.count("b")) == (18, 40)
