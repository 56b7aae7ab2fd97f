"""Writes positions in Hugging Face datasets, with the documents that follow each, for a later TorchTitan to load.

python -m tests.support.comparisons.streams FOLDER
"""

import io
import itertools
import json
import pickle
import sys
import tarfile
from pathlib import Path

import datasets
import pyarrow
import pyarrow.parquet
from datasets.distributed import split_dataset_by_node

ROWS = (7, 1, 19, 30)
"""Of each file. One has fewer than there are readers."""

FORMATS = {
    "json": {"chunksize": 100},
    "parquet": {},
    "csv": {"chunksize": 4},
    "text": {"chunksize": 40},
    "webdataset": {},
}
"""With these options, a file has several tables."""

CARD = "---\nconfigs:\n- config_name: en\n  data_files:\n  - split: train\n    path: '*.json'\n---\n"

LENGTH = 16


def write_files(folder):
    numbers = itertools.count()
    for index, count in enumerate(ROWS):
        texts = [f"<{number}>{'x' * (number % 23)}" for number in itertools.islice(numbers, count)]
        rows = "".join(json.dumps({"text": text}) + "\n" for text in texts)
        (folder / f"{index}.json").write_text(rows)
        (folder / f"{index}.csv").write_text("\n".join(["text", *texts]))
        (folder / f"{index}.text").write_text("\n".join(texts))
        pyarrow.parquet.write_table(pyarrow.table({"text": texts}), folder / f"{index}.parquet", row_group_size=4)
        with tarfile.open(folder / f"{index}.webdataset", "w") as archive:
            for row, text in enumerate(texts):
                member = tarfile.TarInfo(f"{row}.text")
                member.size = len(text)
                archive.addfile(member, io.BytesIO(text.encode()))
    (folder / "README.md").write_text(CARD)
    (folder / "c4_test").mkdir()
    (folder / "c4_test/data.json").write_text(rows)


def whole(folder, kind):
    files = str(folder / f"*.{kind}")
    return datasets.load_dataset(kind, data_files=files, split="train", streaming=True, **FORMATS[kind])


def stream_positions(folder, kind):
    """Yield reader, readers, a state, the last text and the remaining ones, before the first row and after each."""
    dataset = whole(folder, kind)
    for reader, readers in ((0, 1), (1, 2), (0, 3), (2, 3), (3, 7)):
        stream = split_dataset_by_node(dataset, reader, readers)
        states = [stream.state_dict()]
        texts = []
        for row in stream:
            texts.append(row["text"])
            states.append(stream.state_dict())
        for done, state in enumerate(states):
            yield reader, readers, state, texts[:done][-1:], texts[done:]


def loader_arguments(readers):
    from monarch_titan.titan.byte_tokenizer import ByteTokenizer

    return {"dp_world_size": readers, "dp_rank": 1, "tokenizer": ByteTokenizer.Config().build(tokenizer_path="")}


def path_of(folder, name):
    return str(folder / "c4_test" if name == "c4_test" else folder)


def loader_positions(folder, name):
    """Yield readers, a state of 0.3's dataloader, the tokens from its first unfinished document on, and its epoch."""
    from torchtitan.hf_datasets.text_datasets import HuggingFaceTextDataLoader

    for readers in (2, 3):
        config = HuggingFaceTextDataLoader.Config(dataset=name, dataset_path=path_of(folder, name))
        arguments = loader_arguments(readers)
        loader = config.build(seq_len=LENGTH, local_batch_size=1, **arguments)
        states = []
        tokens = []
        epochs = []
        for inputs, _ in itertools.islice(loader, 60):
            epochs.append(loader.dataset._epoch)
            tokens += inputs["input"].flatten().tolist()
            states.append(loader.state_dict())
        for done in (1, 2, 4, *range(30, 56, 2)):
            start = max(each for each in range(done * LENGTH + 1) if tokens[each] == arguments["tokenizer"].bos_id)
            # A stream's next epoch has the stored order again.
            if name == "c4_test" or epochs[done - 1] == epochs[done + 3]:
                yield readers, states[done - 1], tokens[start:], epochs[done - 1]


if __name__ == "__main__":
    write_files(home := Path(sys.argv[1]))
    positions = {kind: list(stream_positions(home, kind)) for kind in FORMATS}
    positions |= {name: list(loader_positions(home, name)) for name in ("c4", "c4_test")}
    (home / "positions.pickle").write_bytes(pickle.dumps(positions))
