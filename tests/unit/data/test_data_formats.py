"""Compressed files, long files and token files, read in small blocks so that every kind of boundary occurs."""

import bz2
import errno
import gzip
import json
import lzma
import os
import random
import tracemalloc
from itertools import islice, pairwise
from unittest.mock import Mock, patch

import numpy
import pyarrow
import pyarrow.parquet
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from monarch_titan.data import decompression
from monarch_titan.data.documents import TextChunk
from monarch_titan.data.file_handles import OpenFile
from monarch_titan.data.formats import text_formats, token_formats
from monarch_titan.data.reading.dealers import PieceDealer
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.errors import ConfigError
from monarch_titan.options.data import Source
from tests.support.data_files import check_files, write_megatron
from tests.support.text_files import (
    check_dataset_path,
    chunks_of,
    defects,
    resumes_everywhere,
    texts,
    write_jsonl,
    write_parquet,
)
from tests.support.text_loaders import TOKENIZER, lists, loader

COMPRESS = {
    "": bytes,
    ".gz": gzip.compress,
    ".bz2": bz2.compress,
    ".xz": lzma.compress,
    ".zst": lambda data: pyarrow.compress(data, "zstd", asbytes=True),
}
DOCUMENTS = [f"{number} " + "\u00e9" * (number * 7 % 40) for number in range(60)]
IDS = [TOKENIZER.encode(text) for text in DOCUMENTS]
FLAT = [token for ids in IDS for token in ids]


@pytest.fixture(scope="class")
def small_blocks():
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr("monarch_titan.data.file_ranges.WHOLE_TEXT", 60)
        for name, size in {"JSON_BLOCK": 50, "TEXT_BLOCK": 20, "WHOLE_TEXT": 60, "PART": 8}.items():
            monkeypatch.setattr(text_formats, name, size)
        for name, size in {"PIECE": 100, "WHOLE_ARRAY": 200, "BLOCK_DOCUMENTS": 7}.items():
            monkeypatch.setattr(token_formats, name, size)
        monkeypatch.setattr(decompression, "PART", 8)
        yield


def jsonl(documents):
    return "".join(json.dumps({"text": text}, ensure_ascii=False) + "\n" for text in documents).encode()


def samples(path, dtype=None, seq_len=16, **options):
    return lists(
        loader(None, sources=[Source(path=str(path), dtype=dtype)], seq_len=seq_len, infinite=False, **options)
    )


@pytest.mark.usefixtures("small_blocks")
class TestSmallBlocks:
    @settings(deadline=None, max_examples=60)
    @given(lengths=st.lists(st.integers(0, 130), min_size=1, max_size=12), suffix=st.sampled_from(["", ".gz"]))
    def test_every_line_is_read_once_per_epoch(self, tmp_path_factory, lengths, suffix):
        documents = [f"{number}{'x' * length}" for number, length in enumerate(lengths)]
        file = tmp_path_factory.mktemp("lines") / f"a.jsonl{suffix}"
        file.write_bytes(COMPRESS[suffix](jsonl(documents) + b"\n7"))
        assert texts(file) == documents
        assert sorted(texts(file, epoch=1)) == sorted(documents)
        assert f"line {len(documents) + 2} is not" in defects(file)[len(documents)]

    @settings(deadline=None, max_examples=60)
    @given(words=st.lists(st.sampled_from(["a b", "c\nd", "e\n\nf", "\u4f60" * 9]), min_size=1, max_size=40))
    def test_long_text_is_cut_without_loss_whatever_its_compression(self, tmp_path_factory, words):
        folder, text = tmp_path_factory.mktemp("text"), "".join(words)
        for suffix in ("", ".gz"):
            (folder / f"a.txt{suffix}").write_bytes(COMPRESS[suffix](text.encode()))
        pieces = [each for each in Corpus(str(folder / "a.txt")).documents() if isinstance(each, str)]
        assert "".join("".join(pieces).split()) == "".join(text.split())
        assert all(len(piece.encode()) <= 60 for piece in pieces)
        assert [each for each in Corpus(str(folder / "a.txt.gz")).documents() if isinstance(each, str)] == pieces

    @pytest.mark.parametrize("suffix", COMPRESS)
    @pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
    def test_concatenated_compressed_streams_give_all_documents(self, tmp_path, suffix, encoding):
        data, compress = jsonl(DOCUMENTS).decode().encode(encoding), COMPRESS[suffix]
        (tmp_path / f"a.jsonl{suffix}").write_bytes(compress(data[:999]) + compress(data[999:]))
        check_dataset_path(str(tmp_path))
        assert texts(tmp_path) == DOCUMENTS

    @pytest.mark.parametrize("name", ["m", "m.idx", "m.bin", "wide.bin", "a.npy", "big.npy", "bare.bin", "part_*.npy"])
    def test_token_files_give_the_samples_of_their_text(self, tmp_path, name):
        write_megatron(tmp_path / "m", IDS)
        write_megatron(tmp_path / "wide", IDS, "int32")
        numpy.save(tmp_path / "a.npy", numpy.array(FLAT, "uint16"))
        numpy.save(tmp_path / "big.npy", numpy.array(FLAT, ">u4"))
        numpy.array(FLAT, "<u4").tofile(tmp_path / "bare.bin")
        for part, ids in enumerate((IDS[:9], IDS[9:])):
            numpy.save(tmp_path / f"part_{part}.npy", numpy.concatenate(ids))
        expected = samples(write_jsonl(tmp_path / "a.jsonl", DOCUMENTS))
        assert samples(tmp_path / name, "uint32" if name == "bare.bin" else None) == expected != []

    @pytest.mark.parametrize("shape", [(250,), (201,), (250, 1), (25, 10)])
    def test_shards_of_an_array_without_eos_have_each_prediction_once(self, tmp_path, shape):
        array = numpy.arange(numpy.prod(shape), dtype="uint16").reshape(shape)
        numpy.save(tmp_path / "a.npy", array)
        read = [each for rank in (0, 1) for each in samples(tmp_path, seq_len=1, dp_rank=rank, dp_world_size=2)]
        rows = array.tolist() if shape == (25, 10) else [array.flatten().tolist()]
        expected = [pair for row in rows for pair in pairwise(row)]
        assert sorted((inputs[0][0], labels[0][0]) for inputs, _, labels in read) == expected

    @pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz", "a.txt", "a.txt.gz", "m.bin", "a.npy"])
    def test_every_position_of_two_epochs_resumes_exactly(self, tmp_path, name):
        (tmp_path / name).write_bytes(COMPRESS[".gz" if name.endswith("gz") else ""](jsonl(DOCUMENTS)))
        write_megatron(tmp_path / "m", IDS)
        numpy.save(tmp_path / "a.npy", numpy.array(FLAT, "uint16"))
        first, second = (loader(str(tmp_path / name), seq_len=61, dp_rank=1, dp_world_size=2).texts for _ in range(2))
        stream = iter(first)
        while (state := first.state_dict())["sources"][0]["epoch"] < 2:
            second.load_state_dict(state)
            assert lists(islice(second, 1)) == lists(islice(stream, 1))
            assert second.state_dict() == first.state_dict()


@pytest.mark.parametrize("suffix", ["", ".gz"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_chunks_of_a_text_have_the_tokens_of_the_whole(tmp_path, suffix, encoding):
    text = "".join(random.Random(0).choices(["\r\n", "\u4f60", "\U0001f600", "a", " " * 9], k=150_000))
    (tmp_path / f"a.txt{suffix}").write_bytes(COMPRESS[suffix](text.encode(encoding)))
    ids = TOKENIZER.encode(text.replace("\r\n", "\n"))
    read = [token for _, _, (labels,) in samples(tmp_path, seq_len=len(ids) - 1) for token in labels]
    assert read == ids[1:]


def test_token_file_stays_open_and_is_opened_again_after_an_error(tmp_path, monkeypatch):
    write_megatron(tmp_path / "m", IDS)
    documents = Corpus(str(tmp_path)).documents()
    next(documents)
    monkeypatch.setattr(os, "open", opened := Mock(wraps=os.open))
    assert len(list(documents)) == len(IDS) - 1 and not opened.called
    (file := OpenFile(str(tmp_path / "m.idx"))).read(0, 1)
    with patch.object(os, "pread", side_effect=OSError(errno.ESTALE, "stale")), pytest.raises(OSError, match="stale"):
        file.read(0, 1)
    assert file.read(0, 2) == b"MM" and opened.call_count == 2


def test_resume_opens_only_the_first_of_the_tables_that_it_knows(tmp_path, monkeypatch):
    for number in range(300):
        write_parquet(tmp_path / f"{number:03}.parquet", [str(number)])
    before = check_files(tmp_path).manifest
    monkeypatch.setattr(pyarrow.parquet, "ParquetFile", opened := Mock(wraps=pyarrow.parquet.ParquetFile))
    check_files(tmp_path, before=before)
    assert {call.args[0] for call in opened.call_args_list} == {f"{tmp_path}/000.parquet"}


@pytest.mark.parametrize("name", ["a.jsonl.gz", "a.json.zst", "a.txt.gz"])
def test_truncated_stream_is_reported_once_and_the_next_file_is_read(tmp_path, name):
    generator = random.Random(0)
    data = COMPRESS[os.path.splitext(name)[1]](jsonl(generator.randbytes(500).hex() for _ in range(5000)))
    (tmp_path / name).write_bytes(data[:-1000])
    (tmp_path / "b.txt").write_text("next")
    assert sum("cannot be decompressed" in why for why in defects(tmp_path).values()) == 1
    read = resumes_everywhere(tmp_path)
    assert read[-1] == "next" and len(read) > 10


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a.jsonl", "a.txt", "a.bin"])
def test_first_document_of_a_huge_file_needs_little_memory(tmp_path, name):
    with (tmp_path / name).open("wb") as file:
        file.write(jsonl(["a" * 1000] * 2000))
        file.truncate(2**30)  # a hole, which takes no space
    tracemalloc.start()
    try:
        corpus = Corpus(str(tmp_path), dtype="uint16")
        corpus.check()
        assert isinstance(next(chunks_of(PieceDealer(corpus, 1)))[1].content, str | list | TextChunk)
        assert tracemalloc.get_traced_memory()[1] < 2**25
    finally:
        tracemalloc.stop()


def test_unreadable_file_is_refused_even_if_it_is_not_sampled(tmp_path, monkeypatch):
    for number in range(300):
        (tmp_path / f"{number:03}.txt").write_text("a")
    monkeypatch.setattr(os, "access", lambda path, _: not path.endswith("299.txt"))  # root may read any file
    with pytest.raises(ConfigError, match=r"dataset_path must be readable, got '.*/299\.txt': Permission denied\.$"):
        check_dataset_path(str(tmp_path))


@pytest.mark.parametrize(
    ("name", "make", "message"),
    [
        *((f"a.txt{end}", lambda file: file.write_text("plain text"), "be decompressed") for end in COMPRESS if end),
        ("a.jsonl.gz", lambda file: file.write_text("plain text"), "cannot be decompressed"),
        ("a.bin", lambda file: file.write_bytes(b"ab"), 'set dataloader.dtype = "uint16" or "uint32"'),
        ("a.npy", lambda file: numpy.save(file, numpy.zeros(3)), "with float64 of shape [3]"),
        ("a.npy", lambda file: numpy.save(file, numpy.array([{}])), "complete arrays of integers"),
        ("a.npy", lambda file: numpy.save(file, [1, 300]), "has the id 300, outside the vocabulary of 258"),
        ("a.npy", lambda file: (numpy.save(file, FLAT), os.truncate(file, 200)), "complete arrays of integers"),
        ("a.bin", lambda file: (write_megatron(file, IDS), os.truncate(file, 10)), "with 10 of"),
        ("a.idx", lambda file: (write_megatron(file, IDS), os.truncate(file, 99)), "complete Megatron index"),
        ("a.idx", lambda file: (write_megatron(file, IDS), os.truncate(file, 0)), "complete Megatron index"),
    ],
)
def test_unusable_file_is_refused_in_one_line_with_its_name(tmp_path, name, make, message):
    make(tmp_path / name)
    with pytest.raises(ConfigError, match=rf"^dataloader\.dataset_path must .*{name}.*\.$") as refused:
        check_files(str(tmp_path), "utf-8", [], vocab_size=258)
    assert message in str(refused.value)
