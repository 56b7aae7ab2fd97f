"""Data that can be read is read: a text with a bad byte, a JSON array in a folder, and all of many short documents."""

import gzip
import json

import pytest

from monarch_titan.config.checks import check
from monarch_titan.config.loader import load
from monarch_titan.data.documents import ReadOptions
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.data.selection.changes import list_again, list_new
from monarch_titan.data.selection.listing import list_files
from monarch_titan.errors import ConfigError
from monarch_titan.titan.text_loader import LocalTextDataLoader, LocalTextDataset
from tests.support.data_files import check_files, jsonl
from tests.support.text_loaders import TOKENIZER
from tests.support.titan import loader_arguments

BOOK = b"Some words here. " * 20_000


def documents(path, encoding="utf-8"):
    return list(Corpus(str(path), encoding).documents())


@pytest.mark.parametrize("bad", [b"\xe9", b"\0"])
@pytest.mark.parametrize(("name", "books"), [("a.txt", 1), ("a.txt", 14), ("a.txt.gz", 1)])
def test_bad_byte_in_a_text_costs_one_character(tmp_path, bad, name, books):
    content = "\u00e0".encode() + BOOK * books + b"caf" + bad + b" The end."
    (tmp_path / name).write_bytes(gzip.compress(content) if name.endswith(".gz") else content)
    check_files(tmp_path)
    assert "".join(documents(tmp_path)) == f"\u00e0{BOOK.decode() * books}caf\ufffd The end."


@pytest.mark.parametrize("name", ["a.txt", "a.txt.gz"])
def test_early_bad_byte_is_no_other_encoding_but_a_few_accents_are(tmp_path, name):
    pack = gzip.compress if name.endswith(".gz") else bytes
    (tmp_path / name).write_bytes(pack(b"\xff\xc3\xa0" + BOOK))
    check_files(tmp_path)
    (tmp_path / name).write_bytes(pack(b"caf\xe9 " * 5 + BOOK))
    with pytest.raises(ConfigError, match="name its encoding"):
        check_files(tmp_path)


def test_half_a_character_in_utf_16_costs_one_character(tmp_path):
    rows = jsonl(f"row {number}" for number in range(100)).decode().replace("row 9", "row \ud800", 1)
    (tmp_path / "a.jsonl").write_bytes(rows.encode("utf-16", "surrogatepass"))
    check_files(tmp_path)
    assert documents(tmp_path)[9:11] == ["row \ufffd", "row 10"]


def test_resumed_run_on_text_gains_arrays_of_text_but_not_of_chats(tmp_path):
    (tmp_path / "a.txt").write_text("one")
    options = ReadOptions()
    before = list_new(str(tmp_path), list_files(str(tmp_path), options), options).source
    (tmp_path / "b.json").write_text(json.dumps([{"text": "two"}]))
    (tmp_path / "c.json").write_text(json.dumps([{"prompt": "Three?", "completion": "Yes."}]))
    assert [each.name for each in list_again(before, str(tmp_path), options).source.entries] == ["a.txt", "b.json"]


def test_bad_byte_is_reported_but_a_text_in_another_encoding_is_not_trained(tmp_path):
    (tmp_path / "a.txt").write_bytes(b"x" * 200 + b"\xe9")
    (tmp_path / "b.txt").write_bytes("\u043a\u043d\u0438\u0433\u0430 ".encode("cp1251") * 99)
    texts = LocalTextDataset(Corpus(str(tmp_path)), TOKENIZER, seq_len=8)
    assert len(list(texts)) == 25
    assert list(texts.warnings.take().values()) == [repr(str(tmp_path / "a.txt"))]
    assert len(texts.left_out.take()[0]) == 1


def test_bad_byte_does_not_end_a_file_in_another_encoding(tmp_path):
    rows = jsonl(f"row {number}" for number in range(20_000))
    (tmp_path / "a.jsonl").write_bytes(rows.replace(b"row 9000", b"row \x81"))
    assert documents(tmp_path, "cp1252")[8999:] == [
        "row 8999",
        "row \ufffd",
        *(f"row {n}" for n in range(9001, 20_000)),
    ]


def test_json_array_in_a_folder_is_read_unless_it_is_an_index_or_a_duplicate(tmp_path):
    (tmp_path / "a.jsonl").write_bytes(jsonl(["one", "two"] * 20))
    (tmp_path / "a.json").write_text(json.dumps([{"text": "one"}, {"text": "two"}]))
    (tmp_path / "b.json").write_text(json.dumps([{"text": "three"}], indent=1), encoding="utf-16")
    (tmp_path / "files.json").write_text(json.dumps([{"name": "a.jsonl"}]))
    assert documents(tmp_path) == [*["one", "two"] * 20, "three"]


@pytest.mark.since(4, "TorchTitan 0.3 has no such option")
def test_micro_batch_has_at_most_its_number_of_documents_and_loses_none(tmp_path):
    (tmp_path / "a.jsonl").write_bytes(jsonl(["A long text. " * 9, *["Hi."] * 60]))
    config = LocalTextDataLoader.Config(dataset_path=str(tmp_path), max_num_documents=5, infinite=False)
    batches = list(config.build(dp_rank=0, dp_world_size=1, tokenizer=TOKENIZER, **loader_arguments(32, 2)))
    counts = [int(((batch.positions == 0) & ~batch.padding_mask).sum()) for batch in batches]
    assert max(counts) == 4
    assert sum(int((batch.input == ord("H")).sum()) for batch in batches) >= 59  # the last may not fill a sequence
    with pytest.raises(ConfigError, match=r"max_num_documents must be at least 2 for the dataset local_text"):
        check(load("llama3_debug", "training.local_batch_size=2", "dataloader.max_num_documents=1"), files=False)
