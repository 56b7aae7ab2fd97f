"""Finding and reading text: every kind of file, every mistake, and the order of documents."""

import json
import os
import subprocess
import sys

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from monarch_titan.data.reading.dealers import PieceDealer
from monarch_titan.data.reading.text_files import Corpus
from tests.support.text_files import (
    check_dataset_path,
    chunks_of,
    defects,
    find_files,
    read,
    texts,
    write_jsonl,
    write_parquet,
)


@pytest.fixture
def mixed(tmp_path):
    """A folder with nine documents of every kind; blocks of 1, 4, 1, 2 and 1."""
    (tmp_path / "a.md").write_text("0")
    write_jsonl(tmp_path / "b.jsonl", ["1", "2", "3", "4"])
    (tmp_path / "c.py").write_text("5")
    (tmp_path / "d").mkdir()
    write_parquet(tmp_path / "d" / "e.parquet", ["6", "7", "8"], row_group_size=2)
    return tmp_path


def test_checking_a_path_loads_neither_torch_nor_monarch():
    code = "import sys, monarch_titan.data.sources; assert not {'torch', 'monarch', 'pyarrow'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


# Kinds of files


@pytest.mark.parametrize("name", ["a.txt", "a.md", "a.py", "A.TXT"])
def test_text_file_is_one_document(tmp_path, name):
    (tmp_path / name).write_bytes(b"one\r\ntwo\n")
    assert texts(tmp_path / name) == ["one\ntwo\n"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("name", ["a.txt", "a.jsonl"])
def test_files_say_which_unicode_they_are(tmp_path, name, encoding):
    lines = ["caf\u00e9", "\u4f60\u597d"]
    if name == "a.jsonl":
        (tmp_path / name).write_text("\r\n".join(json.dumps({"text": t}, ensure_ascii=False) for t in lines), encoding)
    else:
        (tmp_path / name).write_text("\n".join(lines), encoding)
        lines = ["\n".join(lines)]
    check_dataset_path(str(tmp_path))
    assert texts(tmp_path) == lines


@pytest.mark.parametrize(
    ("name", "content", "where"),
    [
        ("a.txt", "one\ncaf\u00e9", "'{}/a.txt' is not utf-8 (byte 0xe9 in line 2)"),
        ("a.txt", "one\rcaf\u00e9", "'{}/a.txt' is not utf-8 (byte 0xe9 in line 2)"),
        ("a.jsonl", '{"text": "caf\u00e9"}', "'{}/a.jsonl' line 1 is not utf-8 (byte 0xe9)"),
    ],
)
def test_other_encodings_are_asked_for_and_never_guessed(tmp_path, name, content, where):
    (tmp_path / name).write_text(content, "cp1252")
    with pytest.raises(ValueError) as refused:
        check_dataset_path(str(tmp_path))
    assert f"{where.format(tmp_path)}: name its encoding in dataloader.encoding." in str(refused.value)
    check_dataset_path(str(tmp_path), "cp1252")
    (text,) = texts(tmp_path, encoding="cp1252")
    assert text.endswith("caf\u00e9")


def test_nul_characters_are_those_of_another_encoding(tmp_path):
    (tmp_path / "a.txt").write_text("without a mark", "utf-16-le")
    with pytest.raises(ValueError, match="has NUL characters"):
        check_dataset_path(str(tmp_path))


def test_jsonl_line_is_a_document_and_blank_lines_are_not(tmp_path):
    (tmp_path / "a.jsonl").write_bytes(
        b'\xef\xbb\xbf{"text": "one"}\n\n  \n{"id": 2, "text": "two"}\r\n{"text": "\\ud800"}'
    )
    assert texts(tmp_path / "a.jsonl") == ["one", "two", "?"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_carriage_returns_alone_end_lines_too(tmp_path, encoding):
    documents = [f"caf\u00e9 {number}" for number in range(1027)]
    rows = ["no JSON", "", *(json.dumps({"text": text}, ensure_ascii=False) for text in documents), ""]
    file, same = tmp_path / "a.jsonl", tmp_path / "b.jsonl"
    file.write_bytes("\r".join(rows).encode(encoding))
    same.write_bytes("\n".join(rows).encode(encoding))
    check_dataset_path(str(file))
    assert texts(file, epoch=1) == texts(same, epoch=1)
    assert texts(file) == documents
    assert defects(file)[0] == f"{str(file)!r} line 1 is not JSON: 'no JSON'"


@pytest.mark.parametrize(
    ("content", "documents", "read"),
    [
        (b'{"text": "1"}\r{"text": "2"}\n{"text": "3"}\n', 2, ["3"]),
        (b'{"text":\r"1"}\n{"text": "2"}', 2, ["1", "2"]),
        (b'{\r"id": 1,\r"text": "1"\r}\r', 1, ["1"]),
        (b'{"text": "1"}\r\n', 1, ["1"]),
    ],
)
def test_positions_in_files_that_were_always_read_stay(tmp_path, content, documents, read):
    """Checkpoints hold them, so carriage returns end lines only where nothing could be read before."""
    (tmp_path / "a.jsonl").write_bytes(content)
    assert Corpus(str(tmp_path)).count(10) == documents
    assert texts(tmp_path) == read


@pytest.mark.parametrize("type_", [pa.string(), pa.large_string(), pa.dictionary(pa.int32(), pa.string())])
def test_parquet_row_is_a_document(tmp_path, type_):
    file = write_parquet(tmp_path / "a.parquet", pa.array(["one", "2", "two"]).cast(type_), row_group_size=2)
    assert texts(file) == ["one", "2", "two"]


def test_only_row_groups_of_the_shard_are_read(tmp_path, monkeypatch):
    file = write_parquet(tmp_path / "a.parquet", list("abcdef"), row_group_size=1)
    groups = []
    read_row_group = pq.ParquetFile.read_row_group

    def spy(self, index, **options):
        groups.append(index)
        return read_row_group(self, index, **options)

    monkeypatch.setattr(pq.ParquetFile, "read_row_group", spy)
    reader = PieceDealer(Corpus(str(file)), seq_len=1)
    reader.begin(1, 3)
    groups.clear()
    assert [chunk.content for _, chunk in chunks_of(reader)] == ["c", "d"]
    assert {2, 3} <= set(groups) <= {1, 2, 3, 4}


# Finding files


def test_folder_is_searched_in_sorted_order(mixed):
    assert texts(mixed) == list("012345678")


def test_hidden_empty_and_unknown_files_are_left_out(tmp_path):
    (tmp_path / ".git").mkdir()
    for name in (".git/a.txt", ".b.txt", "c.txt", "d.pdf"):
        (tmp_path / name).write_text(name)
    (tmp_path / "e.txt").touch()
    assert [file.name for file in find_files(str(tmp_path))] == ["c.txt"]


def test_tilde_is_the_home_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "a.txt").write_text("home")
    assert texts("~/a.txt") == ["home"]


def test_without_a_path_the_standard_library_is_read():
    files = find_files(None)
    assert {"argparse.py", "json/decoder.py"} <= {os.path.relpath(file, os.path.dirname(os.__file__)) for file in files}
    assert all(file.suffix == ".py" for file in files)
    assert not {"test", "tests", "site-packages", "dist-packages"} & {part for file in files for part in file.parts}
    assert files == find_files(None)


# Order


def test_later_epochs_have_the_same_documents_in_another_order(mixed):
    epochs = [texts(mixed, epoch=epoch) for epoch in range(3)]
    assert all(sorted(epoch) == epochs[0] for epoch in epochs)
    assert epochs[0] != epochs[1] != epochs[2] != epochs[0]


@pytest.mark.slow
def test_order_of_an_epoch_is_the_same_in_every_process(mixed):
    code = "from tests.support.text_files import read; print(read(sys.argv[1], epoch=7))"
    command = [sys.executable, "-c", f"import sys; {code}", str(mixed)]
    variables = os.environ | {"PYTHONHASHSEED": "random"}  # whatever this process has
    assert subprocess.check_output(command, text=True, env=variables) == f"{read(mixed, epoch=7)}\n"


@settings(deadline=None)  # a busy machine is no failure
@given(epoch=st.integers(0, 3), readers=st.integers(1, 9))
def test_shards_are_disjoint_and_complete(tmp_path_factory, epoch, readers):
    file = write_jsonl(tmp_path_factory.mktemp("corpus") / "a.jsonl", "abcdefghi")
    shards = [texts(file, epoch=epoch, reader=reader, readers=readers) for reader in range(readers)]
    assert sorted(text for shard in shards for text in shard) == list("abcdefghi")
    assert max(map(len, shards)) - min(map(len, shards)) <= 1


# Mistakes


def assert_refused(path, message):
    with pytest.raises(ValueError) as refused:
        check_dataset_path(path)
    assert str(refused.value) == message
    with pytest.raises(ValueError) as refused:
        Corpus(path).count(10)
    assert str(refused.value) == message


def test_readable_paths_are_accepted(mixed):
    check_dataset_path(None)
    check_dataset_path(str(mixed))
    check_dataset_path(str(mixed / "a.md"))


@pytest.mark.parametrize("path", ["", " "])
def test_empty_path_is_refused(path):
    assert_refused(
        path,
        "dataloader.dataset_path must name a file or a folder (without it, the standard library is read), "
        f"got {path!r}.",
    )


def test_missing_path_is_refused():
    assert_refused(
        "/no/such/a.txt", "dataloader.dataset_path must name a file or a folder that exists, got '/no/such/a.txt'."
    )


@pytest.mark.parametrize("path", ["", "/b.txt", "/a.pdf"], ids=["folder", "empty", "unknown"])
def test_nothing_to_read_is_refused(tmp_path, path):
    (tmp_path / "a.pdf").write_text("a")
    (tmp_path / "b.txt").touch()
    example = "b.txt (empty)" if path == "/b.txt" else "a.pdf (unknown format)"
    assert_refused(
        f"{tmp_path}{path}",
        "dataloader.dataset_path must hold a file that is not empty and ends in one of .arrow, .bin, .ds, .json, "
        ".jsonl, .md, .ndjson, .npy, .parquet, .py, .txt (text and JSON also with .bz2, .gz, .xz, .zst, .zstd), "
        f"got '{tmp_path}{path}' with only files such as {example}.",
    )


def test_files_without_a_document_are_refused(tmp_path):
    (tmp_path / "a.jsonl").write_text("\n \n")
    write_parquet(tmp_path / "b.parquet", pa.array([], pa.string()))
    assert_refused(str(tmp_path), f"dataloader.dataset_path must hold at least one document, got '{tmp_path}'.")


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ('{"txt": "a"}', 'is not a JSON object with a field "text"'),
        ('["text"]', 'is not a JSON object with a field "text"'),
        ("{text}", "is not JSON"),
        ('{"text": ' + 5000 * "7" + "}", "is not JSON"),
        ('{"text": null}', 'has no string in "text" but null'),
        ('{"text": " "}', "is empty"),
    ],
)
def test_jsonl_of_which_no_line_is_a_document_is_refused(tmp_path, line, why):
    (tmp_path / "a.jsonl").write_text(f"\n{line}\n")
    with pytest.raises(ValueError) as refused:
        check_dataset_path(str(tmp_path))
    rule = 'dataloader.dataset_path must hold JSON objects with a string field "text", one per line'
    assert str(refused.value).startswith(f"{rule}, got '{tmp_path}/a.jsonl' line 2 {why}")


def test_unusable_documents_are_left_out_and_told(tmp_path):
    file = write_jsonl(tmp_path / "a.jsonl", ["a"] * 1500)
    file.write_text(file.read_text() + "\n7\n")
    write_parquet(tmp_path / "b.parquet", ["b", None, "", "c"], row_group_size=3)
    check_dataset_path(str(tmp_path))
    assert texts(tmp_path) == sorted(texts(tmp_path, epoch=1)) == ["a"] * 1500 + ["b", "c"]
    assert defects(tmp_path) == {
        1500: f"'{file}' line 1502 is not a JSON object with a field \"text\": '7'",
        1502: f"'{tmp_path}/b.parquet' row 2 has no string in \"text\" but null",
        1503: f"'{tmp_path}/b.parquet' row 3 is empty",
    }


def test_parquet_without_a_text_column_is_refused(tmp_path):
    (tmp_path / "a.txt").write_text("a readable file does not hide the other one")
    pq.write_table(pa.table({"id": [1], "body": ["a"]}), tmp_path / "b.parquet")
    assert_refused(
        str(tmp_path),
        'dataloader.dataset_path must hold a column "text" in every .parquet file, '
        f"got '{tmp_path}/b.parquet' with columns: id, body "
        '(call a question and its answer "prompt" and "completion", '
        "or name a field with a whole document or chat in dataloader.text_field).",
    )


def test_file_that_is_not_parquet_is_refused(tmp_path):
    (tmp_path / "a.parquet").write_text("not Parquet, but long enough")
    with pytest.raises(ValueError, match=r"^dataloader\.dataset_path must hold Parquet data .*/a\.parquet': \w.*\w\.$"):
        check_dataset_path(str(tmp_path))


@pytest.mark.parametrize("values", [[["a"], ["b"], []], [None], [1, 2]], ids=["list", "null", "number"])
def test_parquet_column_of_other_things_than_strings_is_refused(tmp_path, values):
    write_parquet(tmp_path / "a.parquet", values)
    rule = 'hold strings in the column "text" of every .parquet file'
    with pytest.raises(ValueError, match=rf"^dataloader\.dataset_path must {rule}, got '.*/a\.parquet' with \w"):
        check_dataset_path(str(tmp_path))
