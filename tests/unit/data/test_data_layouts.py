"""Folders as people have them: each trains exactly its training documents, or is refused with a path that does."""

import bz2
import contextlib
import gzip
import json
import lzma
import os
import re
import shlex
import struct
import subprocess
import sys

import numpy
import pyarrow as pa
import pytest

from monarch_titan.data.documents import UnusableDocument
from monarch_titan.errors import ConfigError
from monarch_titan.options.data import Source
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from tests.support.data_files import Start, check_files, jsonl, numbered, parquet, write, write_megatron
from tests.support.text_files import defects, resumes_everywhere, texts
from tests.support.text_loaders import loader

TRAIN, HELD_OUT = numbered("t", range(40)), numbered("v", range(10))
CARD = "---\nlicense: mit\n---\n# A dataset\n" + "About it. " * 300


def ids(documents):
    return [ByteTokenizer().encode(text) for text in documents]


def bare(documents, dtype="uint16"):
    return numpy.array(ids(documents), dtype).tobytes()


def pointer(size):
    return f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize {size}\n"


def hub_snapshot(folder):
    files = {f"data/train-0000{n}-of-00002.parquet": parquet(TRAIN[20 * n : 20 * n + 20]) for n in range(2)}
    files |= {f"data/{split}-00000-of-00001.parquet": parquet(HELD_OUT) for split in ("validation", "test")}
    return write(folder, files | {"README.md": CARD, ".gitattributes": "*.parquet", ".cache/huggingface/a.txt": "a"})


def saved_dataset(folder):
    from datasets import Dataset, load_from_disk

    Dataset.from_dict({"text": TRAIN}).save_to_disk(folder, num_shards=2)
    load_from_disk(folder).map(lambda row: {"text": "other"})  # leaves a cache in the folder
    assert any(folder.glob("cache-*.arrow"))
    return folder


def saved_twice(folder):
    from datasets import Dataset

    Dataset.from_dict({"text": TRAIN + HELD_OUT}).save_to_disk(folder, num_shards=3)
    for file in folder.iterdir():
        os.utime(file, (0, 0))
    Dataset.from_dict({"text": TRAIN}).save_to_disk(folder, num_shards=2)


def saved_splits(folder):
    from datasets import Dataset, DatasetDict

    splits = {"train": TRAIN, "test": HELD_OUT}
    DatasetDict({name: Dataset.from_dict({"text": each}) for name, each in splits.items()}).save_to_disk(folder)
    return folder


def megatron_folder(folder):
    cache = folder / "web_text_document/cache/GPTDataset_indices"
    write(cache, {"0f-GPTDataset-train-description.txt": '{"class": "GPTDataset"}'})
    for name in ("document", "sample", "shuffle"):
        numpy.save(cache / f"0f-GPTDataset-train-{name}_index.npy", numpy.arange(99))
    numpy.save(folder / "web_text_document_train_indexmap_9ns_8sl_1s_doc_idx.npy", numpy.arange(99))
    write_megatron(folder / "web_text_document", ids(TRAIN))
    return folder


def nanogpt(folder):
    files = {"prepare.py": "import tiktoken\n" * 99, "readme.md": CARD, "input.txt": "".join(TRAIN + HELD_OUT)}
    return write(folder, files | {"train.bin": bare(TRAIN), "val.bin": bare(HELD_OUT), "meta.pkl": "?"})


def dolma(folder):
    files = {f"{part}/{part}-0000.json.gz": gzip.compress(jsonl(TRAIN[n::2])) for n, part in enumerate(("c4", "wiki"))}
    return write(folder, files | {"README.md": CARD, "dolma.py": "import datasets", "urls/v1_7.txt": "a list\n" * 99})


def hub_cache(folder, revisions=1):
    for number in range(revisions):
        snapshot = folder / "snapshots" / (str(number) * 40)
        documents = TRAIN if number == revisions - 1 else HELD_OUT
        for name, content in {
            "README.md": CARD,
            "a.jsonl": jsonl(documents[:5]),
            "b.jsonl": jsonl(documents[5:]),
        }.items():
            blob = write(folder / "blobs", {f"{number}{name[0]}": content}) / f"{number}{name[0]}"
            snapshot.mkdir(parents=True, exist_ok=True)
            (snapshot / name).symlink_to(blob)
        os.utime(snapshot, (number, number))
    return write(folder, {"refs/main": "0"})


def linked(folder):
    write(folder, {"a.jsonl": jsonl(TRAIN[:20])})
    (folder / "web").symlink_to(write(folder.parent / "elsewhere", {"b.jsonl": jsonl(TRAIN[20:])}))
    (folder / "web" / "up").symlink_to(folder)
    (folder / "again.jsonl").symlink_to(folder / "a.jsonl")
    return folder


def llm_c(documents, magic=20240520, version=1, dtype="uint16"):
    return struct.pack("<3i1012x", magic, version, 7 * len(documents)) + bare(documents, dtype)


def files(content):
    return lambda folder: write(folder, content)


def with_mask(folder):
    folder.mkdir()
    numpy.save(folder / "input_ids.npy", ids(TRAIN))
    numpy.save(folder / "attention_mask.npy", numpy.ones((40, 7), int))
    return folder


ALL, HALF, REST = jsonl(TRAIN), jsonl(TRAIN[:20]), jsonl(TRAIN[20:])

TRAINED = {
    "save_to_disk": saved_dataset,
    "Megatron's folder": megatron_folder,
    "Megatron's prefix": lambda folder: megatron_folder(folder) / "web_text_document",
    "Hub cache": hub_cache,
    "links": linked,
    "mask": with_mask,
    "to_json": files({"README.md": CARD, "train.json": ALL, "dataset_info.json": '{"splits": 1}'}),
    "Spark": files({"part-0.ndjson": ALL, "_temporary/0/part-0.ndjson": HALF, "_SUCCESS": "", "_metadata": "x" * 9999}),
    "negligible files": files({"a.jsonl": ALL, "b.txt": pointer(3), "c.csv": "abc"}),
    "manifest": files({"a.jsonl.gz": gzip.compress(ALL), "manifest.jsonl": jsonl(TRAIN, "shard"), "stats.json": "{}"}),
    "topics that end like splits": files({"penetration_testing.jsonl": HALF, "self_evaluation.jsonl": REST}),
    "a topic with a test": files({"web.jsonl": HALF, "unit_test_generation.jsonl": REST}),
    "own run": files({"a.jsonl": ALL, "../run/events.jsonl": "{}"}),
    "other run": files({"a.jsonl": ALL, "old/events.jsonl": "{}", "old/config.toml": "#", "old/logs/a.jsonl": "{}"}),
    "model": files({"a.jsonl": ALL, "m/merges.txt": "a b", "m/vocab.json": '{"text": 1}', "m/config.json": "{\n}"}),
    "llm.c": files({"web_000.bin": llm_c(TRAIN[:20]), "web_001.bin": llm_c(TRAIN[20:], 20240801, 7, "uint32")}),
    "array": files({"a.jsonl": HALF, "b.json": json.dumps([json.loads(row) for row in REST.splitlines()])}),
    "empty shard": files({"a.parquet": parquet(TRAIN), "b.parquet": parquet([], "other")}),
    "binary column": files({"a.parquet": parquet([text.encode() for text in TRAIN])}),
    "padded bzip2": files({"a.jsonl.bz2": bz2.compress(HALF) + bytes(4) + bz2.compress(REST) + b"\n"}),
    "padded xz": files({"a.jsonl.xz": lzma.compress(HALF) + bytes(4) + lzma.compress(REST) + bytes(8)}),
    "Dolma's attributes": files({"documents/a.jsonl": ALL, "attributes/quality/a.jsonl": jsonl(TRAIN * 2, "id")}),
    "large script": files({"a.jsonl": ALL, "README.md": CARD, "prepare.py": "import json\n" * 999}),
    "topics": files({"dev-ops.jsonl": HALF, "dev.to.jsonl": REST}),
    "words below train": files({"train/web.jsonl": HALF, "train/unit_test_code.jsonl": REST}),
    "code with tests": files({f"{'tests' if n else 'test'}/{text}.py": text for n, text in enumerate(TRAIN)}),
    "titles": files({f"{text}{' test' * (text == TRAIN[3])}.txt": text for text in TRAIN} | {"cover.png": "x" * 999}),
}

REFUSED = {
    "Hub snapshot": hub_snapshot,
    "save_to_disk with splits": saved_splits,
    "nanoGPT": nanogpt,
    "Dolma": dolma,
    "two revisions": lambda folder: hub_cache(folder, 2),
    "The Pile": files({"train/00.jsonl": HALF, "train/01.jsonl": REST, "val.jsonl": jsonl(HELD_OUT)}),
    "C4": files({"en/c4-train.00.json.gz": gzip.compress(ALL), "en/c4-validation.00.json.gz": gzip.compress(HALF)}),
    "no name for training": files({"shard_0.jsonl": HALF, "shard_1.jsonl": REST, "held-out.jsonl": jsonl(HELD_OUT)}),
    "validation below": files({f"{text}.txt": text for text in TRAIN} | {"val/a.txt": HELD_OUT[0]}),
    "llm.c": files({"web_train_000001.bin": llm_c(TRAIN), "web_val_000000.bin": llm_c(HELD_OUT)}),
    "CSV": files({"a.jsonl": ALL, "b.csv": "text\n" * 2}),
    "other compression": files({"a.jsonl": ALL, "b.jsonl.lz4": "compressed"}),
    "unpacked shard": files(
        {"c4-0.json": HALF, "c4-0.json.gz": gzip.compress(HALF), "c4-1.json.gz": gzip.compress(REST)}
    ),
    "two formats": files({"a.jsonl": ALL, "a.parquet": parquet(TRAIN)}),
    "two generations": saved_twice,
    "pages": files(
        {f"{text}/README.md" if n % 2 else f"{text}.md": text for n, text in enumerate(TRAIN)} | {"a.rst": "API"}
    ),
    "larger JSON": files({"a.jsonl": ALL, "b.json": json.dumps({"data": [{"text": "x" * 999}]}, indent=1)}),
    "mC4": files({"c4-af.tfrecord-0.json": ALL, "c4-af-validation.tfrecord-0.json": jsonl(HELD_OUT)}),
    "versions": files({"train-v2.0.jsonl": ALL, "dev-v2.0.jsonl": jsonl(HELD_OUT)}),
    "examples": files({"training_examples.jsonl": ALL, "testing_examples.jsonl": jsonl(HELD_OUT)}),
    "splits below train": files({"train_data/wiki_train.jsonl": ALL, "train_data/wiki_val.jsonl": jsonl(HELD_OUT)}),
    "joined words": files({"trainset.jsonl": ALL, "testData.jsonl": jsonl(HELD_OUT)}),
    "one text for validation": files({f"{text}.txt": text for text in TRAIN} | {"shard_val.txt": HELD_OUT[0]}),
    "Markdown in splits": files({f"train/{text}.md": text for text in TRAIN} | {"val/a.md": HELD_OUT[0]}),
    "Markdown and an index": files({f"{text}.md": text for text in TRAIN} | {"README.md": CARD, "a.jsonl": HALF[:18]}),
    "tokens and notes": files({"web.bin": bare(TRAIN), "notes.txt": "made in May"}),
    "skipped folder": files({"_posts/a.jsonl": ALL, "about.txt": "a blog"}),
}


@pytest.mark.parametrize("layout", TRAINED)
def test_layout_trains_exactly_its_documents(tmp_path, layout):
    path = TRAINED[layout](tmp_path / "my data")
    assert sorted(Start(tmp_path / "run", path, shards=2).read()) == TRAIN


@pytest.mark.parametrize("layout", REFUSED)
def test_ambiguous_layout_is_refused_with_the_path_that_trains_exactly_its_documents(tmp_path, monkeypatch, layout):
    monkeypatch.chdir(tmp_path)
    REFUSED[layout](tmp_path / "my data")
    with pytest.raises(
        ConfigError, match=r"^dataloader\.dataset_path must .* got 'my data' with .*[:r] set it to "
    ) as error:
        check_files("my data")
    path, *words = shlex.split(str(error.value).partition("set it to ")[2].removesuffix("."))
    options = dict(word.removeprefix("dataloader.").split("=") for word in words[2:])
    assert path.startswith("my data/")
    assert sorted(Start(tmp_path / "run", path, **options).read()) == TRAIN


@pytest.mark.parametrize("path", ["", "*.parquet"])
def test_data_that_git_lfs_has_not_fetched_is_refused(tmp_path, path):
    write(tmp_path, {"a.parquet": parquet(TRAIN), "b.parquet": pointer(10**9)})
    with pytest.raises(ConfigError, match=r"such as b\.parquet \(Git LFS pointer, run git lfs pull\)\.$"):
        check_files(tmp_path / path)


def test_split_of_less_than_a_hundredth_is_left_out(tmp_path):
    write(tmp_path, {"c4-train.00.jsonl": ALL * 100, "c4-validation.00.jsonl": jsonl(HELD_OUT)})
    assert set(texts(tmp_path)) == set(TRAIN)


def test_script_beside_data_in_an_unknown_format_is_no_remedy(tmp_path):
    with pytest.raises(ConfigError, match=r"train\.csv \(unknown format\): convert or unpack such files\.$"):
        check_files(write(tmp_path, {"train.csv": "text\n" * 99, "prepare.py": "import csv"}))


def test_texts_with_several_endings_get_a_pattern_each(tmp_path):
    write(tmp_path, {"a/b.md": "one", "c.md": "two", "d.txt": "three", "e.rst": "four"})
    with pytest.raises(ConfigError, match=r"name '.*/\*\*/\*\.md' and .*/d\.txt in \[\[data\.sources\]\]"):
        check_files(tmp_path)


def test_folder_of_the_run_is_left_out_before_it_exists_and_refused_as_the_data(tmp_path):
    write(tmp_path, {"a.jsonl": ALL, "run/logs/b.jsonl": HALF})
    for path in (tmp_path, tmp_path / "**" / "*.jsonl"):
        assert Start(tmp_path / "run", path).read() == TRAIN
    with pytest.raises(ConfigError, match="must be a folder that no run writes to"):
        Start(tmp_path, tmp_path)


def test_validation_is_pointed_to_its_own_split(tmp_path):
    with pytest.raises(ConfigError, match=r"^validator.* set it to '.*/data/validation\*\.parquet'"):
        check_files(hub_snapshot(tmp_path), option="validator.dataloader.dataset_path")


def test_line_of_a_source_names_what_is_read_and_what_is_ignored(tmp_path):
    write(
        tmp_path, {"a.jsonl": ALL, "b.jsonl": HALF, "README.md": "x" * 2000, "c.csv": "ab", "d.csv": "a", "_t/a": "a"}
    )
    assert check_files(tmp_path).lines == [
        f"data: {tmp_path}: reads 2 .jsonl files (1.1 kB); ignores 3 files (2.0 kB): README.md (card), "
        "c.csv and 1 more (unknown format); skips the folder _t (its name begins with _)"
    ]


@pytest.mark.parametrize(
    ("name", "content", "options"),
    [
        ("a.jsonl", jsonl(TRAIN, "content"), {"text_field": "content"}),
        ("a.json", jsonl(TRAIN, "content"), {"text_field": "content"}),
        ("a.parquet", parquet(TRAIN, "content"), {"text_field": "content"}),
        ("00000.ds", bare(TRAIN), {"dtype": "uint16"}),
        ("a.bin", bare(TRAIN, "int64"), {"dtype": "int64"}),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_file_that_needs_an_option_is_refused_with_its_name(tmp_path, name, content, options):
    write(tmp_path / "data", {name: content})
    with pytest.raises(ConfigError, match=f"dataloader.{next(iter(options))}"):
        check_files(tmp_path / "data")
    assert Start(tmp_path / "run", tmp_path / "data", **options).read() == TRAIN


@pytest.mark.parametrize(
    ("name", "content", "dtype", "message"),
    [
        ("a.bin", bare(TRAIN, "uint32"), "uint16", "dtype must be the type of the ids, probably uint32, got 'uint16'"),
        ("a.bin", bare(TRAIN, "int64"), "uint32", "dtype must be the type of the ids, probably int64, got 'uint32'"),
        ("a.bin", bare(TRAIN, "int64"), "uint16", "dtype must be the type of the ids, probably int64, got 'uint16'"),
        ("a.bin", numpy.arange(65_500, 65_600, dtype="uint32").tobytes(), "uint16", "probably uint32"),
        ("a.bin", bytes([1, 0]) * 99, "uint16", "with only zeros and ones, like a mask"),
        ("a.bin", llm_c(TRAIN)[:-2], None, "must hold .bin files of the size in their header"),
        ("a.txt", pointer(99), None, "only files such as a.txt (Git LFS pointer, run git lfs pull)"),
        ("a.csv", "text\na", None, "only files such as a.csv (unknown format)"),
        ("a.jsonl", json.dumps([{"text": "a"}]), None, "line 1 is not a JSON object"),
        ("a.jsonl", json.dumps([{"text": "a"}], indent=1), None, "one per line"),
        ("a.jsonl", json.dumps({"conversations": []}), None, "has no answer"),
        ("a.arrow", "no table", None, "must hold Arrow data in every .arrow file"),
    ],
    ids=lambda value: value[:20] if isinstance(value, str) else "",
)
def test_file_that_is_not_what_it_seems_is_refused(tmp_path, name, content, dtype, message):
    with pytest.raises(ConfigError, match=re.escape(message)):
        check_files(write(tmp_path, {name: content}) / name, dtype=dtype, vocab_size=128_256)


def test_zstd_with_a_long_window_is_refused_with_the_command_to_recompress(tmp_path):
    frame = b"\x28\xb5\x2f\xfd\x00" + bytes([(31 - 10) << 3]) + ((len(ALL) << 3) + 1).to_bytes(3, "little") + ALL
    with pytest.raises(ConfigError, match=r"must hold readable files, got .* recompress it with zstd -dc --long=31"):
        check_files(write(tmp_path, {"a.jsonl.zst": frame}))


def test_parquet_row_that_is_not_utf_8_is_skipped(tmp_path):
    column = pa.array([b"one", b"\xff", b"two"]).view(pa.string())
    write(tmp_path, {"a.parquet": parquet(column)})
    assert (texts(tmp_path), list(defects(tmp_path))) == (["one", "two"], [1])


def test_parquet_page_with_a_wrong_checksum_is_skipped(tmp_path):
    options = {"compression": "none", "write_statistics": False, "write_page_checksum": True, "row_group_size": 20}
    write(tmp_path, {"a.parquet": parquet(TRAIN, **options).replace(b"t0007", b"wrong")})
    assert texts(tmp_path) == TRAIN[20:]
    assert "is in a damaged row group" in defects(tmp_path)[7]


def test_arrow_file_is_read_from_any_position_and_up_to_its_damage(tmp_path):
    table = pa.table({"text": TRAIN})
    for name, writer in (("file", pa.ipc.new_file), ("stream", pa.ipc.new_stream)):
        with writer(tmp_path / f"{name}.arrow", table.schema) as file:
            file.write_table(table, max_chunksize=10)
        assert resumes_everywhere(tmp_path / f"{name}.arrow") == TRAIN
    os.truncate(path := tmp_path / "stream.arrow", path.stat().st_size - 40)
    *documents, last = resumes_everywhere(path)
    assert documents == TRAIN[:30] and isinstance(last, UnusableDocument)


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("x.jsonl.gz", gzip.compress(ALL * 9999)[:-9], "whole files"),
        ("x.jsonl.xz", lzma.compress(ALL * 9999, preset=0)[:-9], "whole files"),
        ("x.txt.gz", gzip.compress(ALL * 9999)[:-9], "whole files"),
        ("x.json", json.dumps([{"text": "a"}] * 999)[:-9], "whole files"),
        ("x.txt", ("a" * 99999 + "doesn\u2019t").encode("cp1252"), "name its encoding"),
    ],
    ids=lambda value: value if len(value) < 20 else "",
)
def test_one_file_among_many_that_is_cut_off_or_in_another_encoding_is_refused(tmp_path, name, content, message):
    write(tmp_path, {f"{n:03}.jsonl": ALL for n in range(200)} | {name: content})
    with pytest.raises(ConfigError, match=f"(?=.*{message}).*{name}"):
        check_files(tmp_path)


@pytest.mark.parametrize(("rows", "broken", "is_refused"), [(100, 2, False), (100, 3, True), (9000, 400, True)])
def test_two_in_a_hundred_rows_may_be_unusable_beside_empty_ones(tmp_path, rows, broken, is_refused):
    good = rows - broken
    write(tmp_path, {"a.jsonl": jsonl(["a", ""] * (good // 2) + [None] * (broken - 1)) + b"{no JSON}\n"})
    with pytest.raises(ConfigError, match="at most 2% of unusable rows") if is_refused else contextlib.nullcontext():
        check_files(tmp_path)
    with pytest.raises(ConfigError, match="at most 2% of unusable rows") if is_refused else contextlib.nullcontext():
        next(iter(loader(str(tmp_path))))  # as under torchrun


@pytest.mark.parametrize(("other", "advice"), [("id", 0), ("question", 1)])
def test_only_a_question_beside_the_text_gets_advice_about_chats(tmp_path, other, advice):
    inventory = check_files(write(tmp_path, {"a.jsonl": json.dumps({other: "1", "body": "A"})}), text_field="body")
    assert (len(inventory.lines), len(inventory.warnings)) == (1, advice)


def test_line_above_the_limit_is_named_as_such(tmp_path, monkeypatch):
    for module in ("documents", "formats.text_formats"):
        monkeypatch.setattr(f"monarch_titan.data.{module}.LONGEST_DOCUMENT", 2**21)
    write(tmp_path, {"a.jsonl": jsonl(["one", "x" * 2**23, "two"])})
    assert texts(tmp_path) == ["one", "two"]
    assert defects(tmp_path)[1].endswith("line 2 is longer than the limit of 2 MiB for a document")


def test_sources_are_limited_and_keep_few_files_open(tmp_path):
    write(
        tmp_path,
        {f"{n}.jsonl.gz": gzip.compress(os.urandom(2**10).hex().encode().join([b"", b"\n"])) for n in range(300)},
    )
    code = (
        "import os, sys; from monarch_titan.data.reading.text_files import *;"
        "before = len(os.listdir('/proc/self/fd'));"
        "readers = [Corpus(path).documents() for path in sys.argv[1:]]; [next(each) for each in readers];"
        "print(len(os.listdir('/proc/self/fd')) - before)"
    )
    assert subprocess.check_output([sys.executable, "-c", code, *tmp_path.iterdir()]) == b"256\n"
    with pytest.raises(ConfigError, match=r"sources must have at most 2000 entries, got 2001\."):
        check_files(None, sources=[Source(path="a")] * 2001)
