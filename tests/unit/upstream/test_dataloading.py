"""Contracts with datasets, torchdata and the workers of torch's dataloader."""

import inspect

import datasets
import pytest
import torch
import torch.utils.data._utils.worker as torch_worker
import torchdata.stateful_dataloader.worker as torchdata_worker
from torch.utils.data._utils import signal_handling
from torchdata.stateful_dataloader import StatefulDataLoader

from monarch_titan import upstream
from monarch_titan.titan.byte_tokenizer import ByteTokenizer

UNPATCHED_LOAD = datasets.IterableDataset.load_state_dict  # taken at collection, before any test builds a trainer


def test_dataloader_worker_installs_its_signal_handlers_through_the_module():
    """Contract of upstream.after_worker_signal_handlers."""
    for module in (torch_worker, torchdata_worker):
        assert "signal_handling._set_worker_signal_handlers()" in inspect.getsource(module._worker_loop)


def test_callback_follows_the_signal_handlers_of_a_worker(monkeypatch):
    calls = []
    monkeypatch.setattr(signal_handling, "_set_worker_signal_handlers", lambda: calls.append("torch"))
    upstream.after_worker_signal_handlers(lambda: calls.append("ours"))
    signal_handling._set_worker_signal_handlers()
    assert calls == ["torch", "ours"]


class Numbers(torch.utils.data.IterableDataset):
    """Starts at 1 in each pass, except in the first after loading a state."""

    def __init__(self, count):
        self.count, self.read, self.loaded = count, 0, 0

    def __iter__(self):
        self.read, self.loaded = self.loaded, 0
        return self.numbers()

    def numbers(self):
        while self.read < self.count:
            self.read += 1
            yield self.read

    def state_dict(self):
        return {"read": self.read}

    def load_state_dict(self, state):
        self.loaded = state["read"]


def test_finished_dataloader_reads_on_in_a_grown_dataset_only_with_the_patch():
    def continued(state):
        loader = StatefulDataLoader(Numbers(4))
        loader.load_state_dict(state)
        return [int(batch) for batch in loader]

    finished = StatefulDataLoader(Numbers(2))
    assert len(list(finished)) == 2
    state = finished.state_dict()
    assert continued(upstream.as_unfinished(state)) == [3, 4]
    assert continued(state) == [1, 2, 3, 4], "torchdata no longer starts again: see whether as_unfinished() can go."


@pytest.mark.parametrize(("workers", "read"), [(0, [3]), (2, [2, 1])])
def test_dataset_states_are_those_of_the_batches_that_were_taken(workers, read):
    """torchdata documents no way to them. Workers read ahead."""
    batches = iter(loader := StatefulDataLoader(Numbers(99), num_workers=workers))
    for _ in range(3):
        next(batches)
    assert upstream.dataset_states(loader.state_dict()) == [{"read": count} for count in read]


@pytest.mark.until(3, "later releases read with Grain")
def test_streamed_dataset_reports_a_loaded_position_only_with_the_patch(monkeypatch):
    from torchtitan.hf_datasets import DatasetConfig, text_datasets

    texts = [f"document {number} " * 5 for number in range(200)]
    documents = datasets.Dataset.from_dict({"text": texts})
    streamed = DatasetConfig("here", lambda _: documents.to_iterable_dataset(num_shards=4), lambda row: row["text"])
    monkeypatch.setitem(text_datasets.DATASETS, "streamed", streamed)

    def loader(state=None):
        config = text_datasets.HuggingFaceTextDataLoader.Config(dataset="streamed")
        built = config.build(dp_world_size=1, dp_rank=0, tokenizer=ByteTokenizer(), seq_len=32, local_batch_size=2)
        if state is not None:
            built.load_state_dict(state)
        return built

    def keeps_position():
        """Return whether a position survives a loader that loads and saves it without reading."""
        first = loader()
        batches = iter(first)
        for _ in range(40):
            next(batches)
        third = loader(loader(first.state_dict()).state_dict())
        return next(iter(third))[1].tolist() == next(batches)[1].tolist()

    monkeypatch.setattr(datasets.IterableDataset, "load_state_dict", UNPATCHED_LOAD)
    assert not keeps_position(), "datasets reports a loaded position now: install_loaded_positions() can be deleted."
    upstream.install_loaded_positions()
    upstream.install_loaded_positions()
    assert keeps_position()
