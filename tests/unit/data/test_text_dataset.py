"""Packing, sharding and resuming of local_text."""

import dataclasses
import gc
import json
import threading
import time
from itertools import chain, islice, pairwise

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from monarch_titan.data.reading.packing import MAX_EMPTY_EPOCHS
from monarch_titan.data.reading.text_dataset import LocalTextDataset
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.text_loader import LocalTextDataLoader
from tests.support.text_loaders import TOKENIZER, build, lists, loader

BOS, EOS = TOKENIZER.bos_id, TOKENIZER.eos_id


@pytest.fixture
def write(tmp_path):
    """Write documents to a file and get its path."""

    def write(documents):
        file = tmp_path / "documents.jsonl"
        file.write_text("".join(json.dumps({"text": text}) + "\n" for text in documents))
        return str(file)

    return write


@pytest.fixture(scope="module")
def alphabet(tmp_path_factory):
    """Twelve documents of 1 to 12 letters, each its own letter."""
    file = tmp_path_factory.mktemp("corpus") / "alphabet.jsonl"
    file.write_text("".join(json.dumps({"text": chr(97 + n) * (n + 1)}) + "\n" for n in range(12)))
    return str(file)


def dataset(path, *, seq_len=4, **options):
    return LocalTextDataset(Corpus(path), TOKENIZER, seq_len=seq_len, **options)


def pairs(samples):
    """(input, label) of every position."""
    return [pair for inputs, _, labels in lists(samples) for pair in zip(inputs, labels, strict=True)]


def pairs_of(text):
    ids = TOKENIZER.encode(text)
    return list(pairwise(ids))


# Packing


def test_documents_are_packed_end_to_end(write):
    path = write(["abc", "d"])
    assert lists(dataset(path, seq_len=3)) == [
        ([BOS, 97, 98], [0, 1, 2], [97, 98, 99]),
        ([99, BOS, 100], [0, 0, 1], [EOS, 100, EOS]),
    ]


def test_samples_are_int64_of_seq_len(alphabet):
    inputs, labels = next(iter(dataset(alphabet, seq_len=7)))
    assert inputs.keys() == {"input", "positions"}
    assert all(tensor.dtype == torch.int64 and tensor.shape == (7,) for tensor in (*inputs.values(), labels))


@given(lengths=st.lists(st.integers(0, 30), min_size=1, max_size=8), seq_len=st.integers(1, 12))
@settings(deadline=None)
def test_every_position_learns_the_next_token_of_its_document(tmp_path_factory, lengths, seq_len):
    documents = [chr(97 + n) * length for n, length in enumerate(lengths)]
    file = tmp_path_factory.mktemp("corpus") / "a.jsonl"
    file.write_text("".join(json.dumps({"text": text}) + "\n" for text in documents))
    expected = [pair for text in documents if text for pair in pairs_of(text)]
    # What does not fill the last sample of an epoch is left out.
    assert pairs(dataset(str(file), seq_len=seq_len)) == expected[: len(expected) // seq_len * seq_len]


@given(seq_len=st.integers(1, 40))
@settings(deadline=None, max_examples=20)
def test_positions_restart_with_documents_and_samples(alphabet, seq_len):
    for inputs, positions, _ in lists(dataset(alphabet, seq_len=seq_len)):
        for index, position in enumerate(positions):
            assert position == (0 if index == 0 or inputs[index] == BOS else positions[index - 1] + 1)


def test_epochs_are_joined_without_a_gap(write):
    path = write(["abcdef"])  # 7 positions: two epochs fill 3 samples of 4 and leave 2 positions
    samples = list(islice(dataset(path, infinite=True), 7))
    assert pairs(samples) == 4 * pairs_of("abcdef")


def test_small_source_has_any_number_of_epochs(write):
    epochs = 2 * MAX_EMPTY_EPOCHS
    assert pairs(islice(dataset(write(["abc"]), infinite=True), epochs)) == epochs * pairs_of("abc")


def test_each_epoch_has_all_documents_in_a_new_order(alphabet):
    positions = sum(n + 2 for n in range(12))
    seen = pairs(islice(dataset(alphabet, seq_len=1, infinite=True), 3 * positions))
    epochs = [seen[start : start + positions] for start in range(0, 3 * positions, positions)]
    assert sorted(epochs[0]) == sorted(epochs[1]) == sorted(epochs[2])
    assert epochs[0] != epochs[1] != epochs[2] != epochs[0]


def test_second_iteration_of_finite_data_is_the_next_epoch(alphabet):
    data = dataset(alphabet, seq_len=1)
    first, second = pairs(data), pairs(data)
    assert sorted(first) == sorted(second) and first != second


@pytest.mark.parametrize("num_workers", [0, 2])
def test_unusable_documents_are_left_out_and_counted(write, num_workers):
    path = write([*"abcdef", None, "", *"g" * 50])
    data = loader(path, num_workers=num_workers, infinite=False, seq_len=1)
    assert sorted(label for *_, labels in lists(data) for ((label,),) in [labels] if label < 256) == [
        *b"abcdef",
        *b"g" * 50,
    ]
    assert data.texts.left_out.should_report()
    rows, more = data.texts.left_out.take()
    assert (len(set(rows)), more) == (2, 0)
    assert min(map(data.texts.why, rows)) == f"'{path}' line 7 has no string in \"text\" but null"
    assert data.texts.left_out.take() == ([], 0)


class Picky(ByteTokenizer):
    """Raises at some documents, and is killed by others."""

    def encode(self, text, **options):
        assert text != "odd"
        if text == "deadly":
            raise KeyboardInterrupt
        return super().encode(text, **options)


def test_document_that_cannot_be_tokenized_is_left_out(write):
    data = LocalTextDataset(Corpus(write(["ab", "odd", "cd"])), Picky(), seq_len=3)
    assert [inputs["input"].tolist()[1:] for inputs, _ in data] == [[*b"ab"], [*b"cd"]]
    (row,), _ = data.left_out.take()
    assert "line 2 cannot be tokenized" in data.why(row)


def test_document_that_has_killed_its_process_twice_is_not_read_a_third_time(write, tmp_path):
    path = write(["ab", "deadly", "cd"])

    def read():
        data = LocalTextDataset(Corpus(path), Picky(), seq_len=3)
        data.crash_marker_folder = tmp_path / "reading"
        return [inputs["input"].tolist()[1:] for inputs, _ in data]

    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            read()
    for _ in range(2):
        assert read() == [[*b"ab"], [*b"cd"]]


def test_document_is_not_blamed_for_deaths_after_its_tokenization(write, tmp_path):
    path = write(["abc", "def"])
    for _ in range(3):
        data = dataset(path)
        data.crash_marker_folder = tmp_path / "reading"
        assert pairs(islice(data, 1)) == pairs_of("abc")


def test_endless_data_without_a_position_is_refused(write):
    class NoTokens(ByteTokenizer):
        def encode(self, text, add_bos=True, add_eos=True):
            return []

    data = LocalTextDataset(Corpus(write(["abc"])), NoTokens(), seq_len=4, infinite=True)
    with pytest.raises(ValueError, match=r"^dataloader\.dataset_path must hold documents of two tokens or more"):
        next(iter(data))


# Sharding


@pytest.mark.parametrize("num_shards", [1, 2, 5, 12])
def test_shards_share_out_the_documents(alphabet, num_shards):
    shards = [pairs(dataset(alphabet, seq_len=1, shard=shard, num_shards=num_shards)) for shard in range(num_shards)]
    assert [pair for seen in shards for pair in seen] == pairs(dataset(alphabet, seq_len=1))
    assert all(seen[0][0] == BOS and len(seen) <= 90 / num_shards + 13 for seen in shards if seen)


def test_fewer_documents_than_shards_share_out_the_samples(write):
    path = write(["a" * 20 + "b" * 20])
    whole = lists(dataset(path))
    shards = [lists(dataset(path, shard=shard, num_shards=3)) for shard in range(3)]
    assert [whole[shard::3] for shard in range(3)] == shards
    assert all(shards)


def test_less_than_a_sample_an_epoch_feeds_all_shards(write):
    path = write(["abc"])
    shards = [
        list(islice(dataset(path, seq_len=16, shard=shard, num_shards=8, infinite=True), 2)) for shard in range(8)
    ]
    assert all(pairs(shard) == 8 * pairs_of("abc") for shard in shards)


# Resuming


@pytest.mark.slow
@given(
    stop=st.integers(0, 40),
    seq_len=st.integers(1, 30),
    batch=st.integers(1, 3),
    num_shards=st.sampled_from([1, 5, 13]),  # 13 is more than there are documents
)
@settings(deadline=None)
@pytest.mark.not_in_ci
def test_resumed_run_equals_the_uninterrupted_one(alphabet, stop, seq_len, batch, num_shards):
    options = {"dp_rank": num_shards - 1, "dp_world_size": num_shards, "seq_len": seq_len, "local_batch_size": batch}
    uninterrupted = loader(alphabet, **options)
    batches = iter(uninterrupted)
    list(islice(batches, stop))
    resumed = loader(alphabet, **options)
    resumed.load_state_dict(uninterrupted.state_dict())
    assert lists(islice(resumed, 5)) == lists(islice(batches, 5))


def test_resuming_tokenizes_one_document_again(alphabet):
    encoded = []

    class Counting(ByteTokenizer):
        def encode(self, text, add_bos=True, add_eos=True):
            encoded.append(text)
            return super().encode(text, add_bos, add_eos)

    first = dataset(alphabet)
    list(islice(first, 15))
    resumed = LocalTextDataset(Corpus(alphabet), Counting(), seq_len=4)
    resumed.load_state_dict(first.state_dict())
    next(iter(resumed))
    assert encoded == ["j" * 10]


def test_state_is_small(write):
    data = dataset(write(["a" * 100_000]))
    list(islice(data, 1000))
    assert data.state_dict()["sources"][0]["token"] == 4000
    assert len(json.dumps(data.state_dict())) < 400


def test_seq_len_may_change_at_a_checkpoint(alphabet):
    first = dataset(alphabet, seq_len=4)
    before = pairs(islice(first, 5))
    second = dataset(alphabet, seq_len=1)
    second.load_state_dict(first.state_dict())
    assert before + pairs(second) == pairs(dataset(alphabet, seq_len=1))


def test_state_of_finished_data_stays_finished_once(alphabet):
    finished, resumed = loader(alphabet, infinite=False), loader(alphabet, infinite=False)
    list(finished)
    resumed.load_state_dict(finished.state_dict())
    assert lists(resumed) == lists(finished)  # both are now in their second epoch


def test_other_data_than_at_the_checkpoint_is_refused(alphabet, write):
    data = dataset(write(["abc"]))
    with pytest.raises(ValueError) as refused:
        data.load_state_dict(dataset(alphabet).state_dict())
    refused.match(r"^dataloader\.dataset_path must hold the data of the checkpoint \(1 files, .*exclude_from_loading")


# Reading ahead


def wait_until(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


class Noting(ByteTokenizer):
    def __init__(self):
        super().__init__()
        self.threads = {}

    def encode(self, text, **options):
        self.threads[text] = threading.current_thread()
        return super().encode(text, **options)


def test_next_samples_are_read_in_another_thread_but_are_not_in_the_position(write):
    path = write(["ab", "cd", "ef", "gh"])
    data = LocalTextDataset(Corpus(path), tokenizer := Noting(), seq_len=3, reads_ahead=True)
    next(iter(data))
    wait_until(lambda: "ef" in tokenizer.threads)
    assert threading.current_thread() not in tokenizer.threads.values()
    (resumed := dataset(path, seq_len=3)).load_state_dict(data.state_dict())
    assert pairs(resumed) == pairs(data) == [*pairs_of("cd"), *pairs_of("ef"), *pairs_of("gh")]


def test_thread_ends_with_its_dataset_without_a_garbage_collection(alphabet):
    data = LocalTextDataset(Corpus(alphabet), tokenizer := Noting(), seq_len=3, reads_ahead=True)
    next(iter(data))
    gc.disable()  # as TorchTitan does
    try:
        del data
        wait_until(lambda: not tokenizer.threads["a"].is_alive())
    finally:
        gc.enable()


def test_document_is_blamed_a_second_time_only_if_the_trainer_waits_for_it(write, tmp_path):
    path = write(["ab", "deadly", "cd"])

    def reading(tokenizer):
        data = LocalTextDataset(Corpus(path), tokenizer, seq_len=1, reads_ahead=True)
        data.crash_marker_folder = tmp_path / "reading"
        return data

    with pytest.raises(KeyboardInterrupt):
        list(reading(Picky()))
    assert pairs(reading(tokenizer := Noting())) == [*pairs_of("ab"), *pairs_of("deadly"), *pairs_of("cd")]
    assert tokenizer.threads["deadly"] is threading.current_thread() is not tokenizer.threads["cd"]


# Worker processes


def test_workers_share_out_the_documents(alphabet):
    def documents(**options):
        ranks = (loader(alphabet, dp_rank=n, dp_world_size=2, seq_len=1, infinite=False, **options) for n in range(2))
        return sorted(pairs((inputs | {"input": inputs["input"][0]}, labels[0]) for inputs, labels in chain(*ranks)))

    assert documents(num_workers=2) == documents()


@pytest.mark.parametrize("stop", [3, 16, 19, 21])  # one worker has 8 batches, the other one 13
def test_resumed_workers_equal_uninterrupted_ones(alphabet, stop):
    options = {"num_workers": 2, "infinite": False}
    uninterrupted, resumed = loader(alphabet, **options), loader(alphabet, **options)
    batches = iter(uninterrupted)
    list(islice(batches, stop))
    resumed.load_state_dict(uninterrupted.state_dict())
    assert lists(resumed) == lists(batches)


# As TorchTitan uses it


def test_batches_have_the_local_batch_size(alphabet):
    inputs, labels = next(iter(loader(alphabet, local_batch_size=3, seq_len=5)))
    assert inputs["input"].shape == inputs["positions"].shape == labels.shape == (3, 5)


def test_state_is_kept_by_rank(alphabet):
    state = loader(alphabet, dp_rank=2, dp_world_size=3).state_dict()
    assert state.keys() == {"dp_rank_2", "world_size"}


def test_position_of_another_reader_is_an_error(alphabet):
    state = loader(alphabet, dp_rank=2, dp_world_size=3).state_dict()
    with pytest.raises(RuntimeError, match=r"must be that of data rank 1, got one of \[2\]"):
        loader(alphabet, dp_rank=1, dp_world_size=3).load_state_dict(state)


def test_validator_gets_one_epoch(alphabet):
    # The validator sets `infinite`, and builds a loader for each validation.
    config = dataclasses.replace(LocalTextDataLoader.Config(dataset_path=alphabet), infinite=False)
    validations = [lists(build(config, local_batch_size=2)) for _ in range(2)]
    assert validations[0] == validations[1]
    assert sum(len(inputs) for inputs, _, _ in validations[0]) == sum(n + 2 for n in range(12)) // 4


def test_nothing_configured_reads_the_standard_library():
    data = loader(None, dp_world_size=32, dp_rank=31, seq_len=64, local_batch_size=2)
    inputs, _ = next(iter(data))
    assert inputs["input"].shape == (2, 64)


def test_other_dataset_is_refused(alphabet):
    with pytest.raises(ValueError, match=r"^dataloader\.dataset must be 'local_text' for local files, got 'c4'\.$"):
        loader(alphabet, dataset="c4")


def test_unreadable_path_is_refused():
    with pytest.raises(ValueError, match=r"^dataloader\.dataset_path must name a file or a folder that exists, got "):
        loader("/no/such/folder")
