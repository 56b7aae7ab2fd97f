"""Positions in Hugging Face datasets that TorchTitan 0.3 and datasets 4 have saved. They give the rows that follow."""

import itertools
import os
import pickle
import subprocess

import pytest
from datasets.distributed import split_dataset_by_node

from monarch_titan import upstream
from monarch_titan.errors import ConfigError
from monarch_titan.titan import moved_names
from monarch_titan.titan.v4 import datasets
from monarch_titan.titan.v4.from_v3.positions import accept_positions_of_0_3
from tests.support import ROOT, python_with
from tests.support.comparisons import streams

pytestmark = [pytest.mark.slow, pytest.mark.not_in_ci]


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    python = python_with(3)
    folder = tmp_path_factory.mktemp("streams")
    environment = os.environ | {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path_factory.mktemp("cache"))}
    subprocess.run([python, "-m", streams.__name__, folder], cwd=ROOT, env=environment, check=True, timeout=300)
    upstream.install_stream_migration()
    accept_positions_of_0_3()
    return folder, pickle.loads((folder / "positions.pickle").read_bytes())


@pytest.fixture(autouse=True)
def offline(monkeypatch, tmp_path):
    monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path)


@pytest.mark.parametrize("kind", streams.FORMATS)
def test_stream_continues_at_every_row_and_again_after_its_next_save(saved, kind):
    folder, positions = saved
    dataset = streams.whole(folder, kind)
    for reader, readers, state, _, rest in positions[kind]:
        first, second = (split_dataset_by_node(dataset, reader, readers) for _ in range(2))
        first.load_state_dict(state)
        texts = [row["text"] for row in itertools.islice(first, 2)]
        if len(texts) == 2:
            second.load_state_dict(first.state_dict())
            texts += [row["text"] for row in second]
        assert texts == rest, (reader, readers, state)


@pytest.mark.parametrize("kind", streams.FORMATS)
def test_stream_repeats_its_last_row_on_request(saved, kind):
    folder, positions = saved
    dataset = streams.whole(folder, kind)
    for reader, readers, state, last, rest in positions[kind]:
        if not (last and rest):
            continue
        stream = split_dataset_by_node(dataset, reader, readers)
        stream.load_state_dict(upstream.before_last_row(state))
        assert [row["text"] for row in stream] == last + rest, (reader, readers, state)


def test_position_of_every_third_row_is_refused_where_it_cannot_be_read(saved):
    """datasets 5 saves it. Neither datasets 4 nor a reader of whole files has a stage for it."""
    stream = split_dataset_by_node(streams.whole(saved[0], "json"), 0, 2 if moved_names.since(5) else 3)
    place = {"shard_idx": 0, "shard_example_idx": 3}
    state = {"examples_iterable": {"examples_iterable": place, "stepped": 0, "type": "StepExamplesIterable"}}
    with pytest.raises(ConfigError, match="cannot read this position in a stream"):
        stream.load_state_dict(state)


@pytest.mark.parametrize("name", ["c4", "c4_test"])
@pytest.mark.parametrize("documents", [None, 16], ids=["packed by Grain", "packed by TorchTitan"])
def test_loader_continues_with_the_unfinished_document_of_0_3(saved, name, documents):
    folder, positions = saved
    dataset = datasets.packed(name, streams.path_of(folder, name))
    config = datasets.GrainDataLoader.Config(dataset=dataset, shuffle=False, max_num_documents=documents)
    assert {epoch for *_, epoch in positions[name]} >= {0, 2}
    for readers, state, tokens, _ in positions[name]:
        sizes = {"max_context_length": streams.LENGTH, "num_tokens_per_microbatch": streams.LENGTH}
        loader = config.build(**sizes, **streams.loader_arguments(readers))
        for _ in ("resume", "rewind"):
            loader.load_state_dict(state)
            read = [token for batch in itertools.islice(loader, 3) for token in batch.input.tolist()]
            assert read == tokens[: 3 * streams.LENGTH]
        loader.load_state_dict(state)
        next(iter(loader))
        loader.load_state_dict(loader.state_dict())
        assert next(iter(loader)).input.tolist() == tokens[streams.LENGTH : 2 * streams.LENGTH]
        loader.close()


def test_stream_has_the_stored_order_again_after_the_epoch_of_0_3(saved):
    """Readers that stayed in the orders of different epochs would share files for good."""
    folder, positions = saved
    config = datasets.GrainDataLoader.Config(dataset=datasets.packed("c4", str(folder)), shuffle=False)
    sizes = {"max_context_length": streams.LENGTH, "num_tokens_per_microbatch": streams.LENGTH}
    readers, state, *_ = next(each for each in positions["c4"] if each[-1])
    moved, new = (config.build(**sizes, **streams.loader_arguments(readers)) for _ in range(2))
    moved.load_state_dict(state)

    def text(loader, batches):
        return " ".join(str(token) for batch in itertools.islice(loader, batches) for token in batch.input.tolist())

    assert text(new, 50) in text(moved, 120)
