"""The contract with the saved position of a stream of datasets."""

import json

import datasets
import pytest
from datasets.distributed import split_dataset_by_node

from monarch_titan import upstream

UNPATCHED_LOAD = datasets.IterableDataset.load_state_dict  # taken at collection, before any test builds a trainer

POSITION = {
    "examples_iterable": {
        "examples_iterable": {"shard_idx": 0, "shard_example_idx": 3, "type": "ArrowExamplesIterable"},
        "previous_state": None,
        "batch_idx": 0,
        "num_chunks_since_previous_state": 0,
        "cropped_chunk_length": 0,
        "type": "RebatchedArrowExamplesIterable",
    },
    "epoch": 0,
}
"""As datasets 4 saves it after the first row of the second of three readers."""


def test_datasets_5_reads_a_position_of_datasets_4_only_with_the_patch(tmp_path, monkeypatch):
    monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "cache")
    monkeypatch.setattr(datasets.IterableDataset, "load_state_dict", UNPATCHED_LOAD)
    for first in (0, 6):
        (tmp_path / f"{first}.json").write_text("\n".join(json.dumps({"number": first + row}) for row in range(6)))
    whole = datasets.load_dataset("json", data_files=str(tmp_path / "*.json"), split="train", streaming=True)

    def rest(position=POSITION):
        stream = split_dataset_by_node(whole, 1, 3)
        stream.load_state_dict(position)
        return [row["number"] for row in stream]

    if not datasets.__version__.startswith("4."):
        with pytest.raises(KeyError):
            rest()
    upstream.install_stream_migration()
    assert rest() == [4, 7, 10]
    assert rest(upstream.before_last_row(POSITION)) == [1, 4, 7, 10]
