"""Data that changes during a run, or between two starts, is read once or refused in one line."""

import bz2
import codecs
import gzip
import itertools
import json
import lzma
import os
import random
import shutil
import time
from dataclasses import replace

import pyarrow
import pytest

from monarch_titan.checkpoints.folder.resume_choice import NEW_RUN
from monarch_titan.config.loader import load
from monarch_titan.data.file_ranges import fingerprint
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.data.selection import copies
from monarch_titan.data.selection.manifest import read_manifest, write_manifest
from monarch_titan.errors import ConfigError
from monarch_titan.options.data import Source
from monarch_titan.plugin.start_check import without_starting
from monarch_titan.resume.data import list_data
from monarch_titan.stored.data_files import released_files
from monarch_titan.titan.text_loader import LocalTextDataLoader
from tests.support.data_files import Start, check_files, jsonl, numbered, parquet, write
from tests.support.text_loaders import build

A, B, C = (numbered(name, range(12)) for name in "abc")


@pytest.fixture
def data(tmp_path):
    return write(tmp_path / "data", {"m.jsonl": jsonl(A), "n.txt": B[0], "o.txt": B[1]})


@pytest.fixture
def run(tmp_path):
    return tmp_path / "run"


def append(path, content):
    path.write_bytes(path.read_bytes() + content)


GROWTH = {
    "a file that sorts first": lambda data: write(data, {"a.jsonl": jsonl(C)}),
    "a folder": lambda data: write(data, {f"more/{text}.txt": text for text in C}),
    "lines": lambda data: append(data / "m.jsonl", jsonl(C)),
    "a renamed file and a new one": lambda data: (
        (data / "m.jsonl").rename(data / "z.jsonl"),
        write(data, {"m.jsonl": jsonl(C)}),
    ),
    "a file, a card and a split": lambda data: (
        write(data, {"p.txt": C[0], "README.md": "a", "test.jsonl": jsonl(A)})
        and write(data, {f"q{text}.txt": text for text in C[1:]})
    ),
}


@pytest.mark.parametrize("before", [0, 2, None])
@pytest.mark.parametrize("growth", GROWTH)
def test_growth_is_trained_once_after_the_next_start(run, data, growth, before):
    first = Start(run, data, shards=3)
    read = first.read(before)
    GROWTH[growth](data)
    second = Start(run, data, before=first, shards=3)
    assert " new or longer " in second.inventory.lines[0]
    read += second.read(1)
    assert sorted(read + Start(run, data, before=second, shards=3).read()) == sorted([*A, *B[:2], *C])


def test_growth_reaches_workers_that_had_finished(run, data):
    first = Start(run, data, num_workers=2)
    read = first.read()
    write(data, {"a.jsonl": jsonl(C)})
    assert sorted(read + Start(run, data, before=first, num_workers=2).read()) == sorted([*A, *B[:2], *C])


def test_growth_of_fewer_documents_than_shards_loses_nothing(run, tmp_path):
    first = Start(run, data := write(tmp_path / "data", {"a.jsonl": jsonl(A[:2])}), shards=3)
    read = first.read(1)
    write(data, {"b.jsonl": jsonl(C)})
    assert sorted(read + Start(run, data, before=first, shards=3).read()) == [*A[:2], *C]


def test_growth_in_a_later_epoch_keeps_its_order_and_ends_it(run, data):
    first, undisturbed = (Start(run, data, infinite=True) for _ in range(2))
    first.read(20)
    write(data, {"a.jsonl": jsonl(C)})
    after = Start(run, data, before=first, infinite=True).read(8 + 12)
    assert after[:8] == undisturbed.read(28)[20:]
    assert sorted(after[8:]) == C


def test_process_that_starts_later_in_a_run_reads_only_what_was_listed(run, data):
    start = Start(run, data)
    write(data, {"a.jsonl": jsonl(C), "README.md": "a"})
    append(data / "m.jsonl", jsonl(C))
    assert start.read() == [*A, *B[:2]]


def test_file_that_shrinks_during_a_run_is_named(run, data):
    start = Start(run, data)
    write(data, {"m.jsonl": jsonl(A[:1])})
    with pytest.raises(ConfigError, match=r"must hold files that stay as they were .*m\.jsonl' with 18 bytes"):
        start.read()


def test_file_that_is_replaced_by_a_larger_one_during_a_run_is_named(run, data):
    start = Start(run, data)
    write(data, {"m.jsonl": jsonl([*C, *A])})
    with pytest.raises(ConfigError, match=r"must hold files that stay as they were .*m\.jsonl' with other content"):
        start.read()


def test_line_that_is_being_written_is_read_whole_by_a_later_start(run, tmp_path):
    start, read, content = None, [], jsonl(A)
    for size, lines in ((40, 2), (45, 0), (100, 3), (len(content) - 1, 7), (len(content), None)):
        start = Start(run, write(tmp_path / "data", {"a.jsonl": content[:size]}), before=start)
        assert ("(an unfinished last line or stream)" in start.inventory.lines[0]) == (size <= 100)
        read += start.read(lines)
    assert read == A


def test_copy_of_a_file_is_not_trained_again(run, data):
    first = Start(run, data)
    first.read()
    write(data, {"backup/m.jsonl": jsonl(A), "p.jsonl": jsonl(C)})
    assert Start(run, data, before=first).read() == C


def test_rows_that_were_converted_to_another_format_are_trained_once(run, data):
    first = Start(run, data)
    first.read()
    write(data, {"m.parquet": parquet(A), "p.jsonl": jsonl(["", *C]), "p.parquet": parquet(["", *C])})
    second = Start(run, data, before=first)
    assert second.read(5) + Start(run, data, before=second).read() == C


def test_converted_array_is_trained_once(run, tmp_path):
    data = write(tmp_path / "data", {"m.json": json.dumps([{"text": each} for each in A])})
    first = Start(run, data)
    first.read(5)
    assert Start(run, write(data, {"m.parquet": parquet(A[:5])}), before=first).read() == A[5:]


FORMS = {
    "m.jsonl": jsonl,
    "m.jsonl.gz": lambda rows: gzip.compress(jsonl(rows)),
    "m.json": lambda rows: json.dumps([{"text": each} for each in rows]),
    "m.parquet": parquet,
    "m.txt": "".join,
    "m.txt.gz": lambda rows: gzip.compress("".join(rows).encode()),
}

PAIRS = [
    *itertools.permutations(["m.jsonl", "m.jsonl.gz", "m.json", "m.parquet"], 2),
    *itertools.permutations(["m.txt", "m.txt.gz"]),
]


OTHER_ROWS = {"longer": A + C[:1], "shorter": A[:2] + C[:1], "the same ends": [*A[:5], C[0], *A[6:]]}


@pytest.mark.parametrize(("name", "copy"), PAIRS)
def test_copy_that_appears_before_a_resume_is_ignored_unless_it_has_other_rows(run, tmp_path, name, copy):
    first = Start(run, data := write(tmp_path / "data", {name: FORMS[name](A)}))
    first.read(5)
    rest = Start(run, data, before=first).read()
    second = Start(run, write(data, {copy: FORMS[copy](A)}), before=first)
    assert second.read() == rest
    for rows in OTHER_ROWS.values():
        place = "text differs from" if ".txt" in copy else f"(line|row) {rows.index(C[0]) + 1} is not in"
        with pytest.raises(ConfigError, match=f"got {copy}, whose {place} {name}: move it away, and put only"):
            Start(run, write(data, {copy: FORMS[copy](rows)}), before=second)


@pytest.mark.parametrize("case", OTHER_ROWS)
@pytest.mark.parametrize(("name", "copy"), [("m.jsonl", "m.jsonl.gz"), ("m.jsonl", "m.json"), ("m.txt", "m.txt.gz")])
def test_new_run_is_refused_a_copy_with_other_rows_also_under_torchrun(run, tmp_path, name, copy, case):
    Start(run, data := write(tmp_path / "data", {each: FORMS[each](A) for each in (name, copy)}))
    write(data, {copy: FORMS[copy](OTHER_ROWS[case])})
    with pytest.raises(ConfigError, match=f"got {copy}, whose .* {name}: keep only one of the two"):
        Start(run, data)
    with pytest.raises(ConfigError, match=f"got {copy}, whose .* {name}: keep only one of the two"):
        next(iter(build(LocalTextDataLoader.Config(dataset_path=str(data)))))


def test_check_of_a_start_compares_the_copies(run, tmp_path):
    data = write(tmp_path / "data", {"m.jsonl": jsonl(A), "m.jsonl.gz": gzip.compress(jsonl(A + C))})
    config = load("llama3_debug", f"dump_folder={run}", f"dataloader.dataset_path={data}")
    with without_starting(config) as start, pytest.raises(ConfigError, match="whose line 13 is not in"):
        start.check_job()


def test_run_of_0_7_0_is_refused_an_archive_that_it_has_ignored_despite_further_rows(tmp_path):
    (source,) = check_files(data := write(tmp_path / "data", {"m.jsonl": jsonl(A)})).manifest
    with pytest.raises(ConfigError, match="whose line 13 is not in"):
        check_files(write(data, {"m.jsonl.gz": gzip.compress(jsonl(A + C))}), before=[replace(source, division=None)])


LINES = "\n".join(A).encode()
LONG_ROWS = jsonl(each * 99999 for each in A[:5])


def call(**arguments):
    calls = [{"function": {"name": "f", "arguments": arguments}}]
    return [{"role": "user", "content": "Q"}, {"role": "assistant", "content": None, "tool_calls": calls}]


CHATS = [call(x=-1), call(y="a", x=0.5, z=None)]

NO_OTHER_DATA = {
    "CRLF": ("m.txt", LINES, "m.txt.gz", gzip.compress(codecs.BOM_UTF8 + LINES.replace(b"\n", b"\r\n") + b"\n")),
    "trailing spaces": ("m.txt", LINES, "m.txt.gz", gzip.compress(LINES.replace(b"\n", b" \t\n"))),
    "UTF-16": ("m.txt", LINES.decode().encode("utf-16"), "m.txt.gz", gzip.compress(LINES)),
    "empty rows": ("m.jsonl", jsonl(A), "m.jsonl.gz", gzip.compress(jsonl([*A, "", None]))),
    "shuffled": ("m.jsonl", jsonl(A), "m.jsonl.gz", gzip.compress(jsonl(A[::-1]))),
    "filtered": ("m.jsonl", jsonl(A), "m.jsonl.gz", gzip.compress(jsonl(A[1::2]))),
    "unfinished archive": ("m.jsonl", LONG_ROWS, "m.jsonl.gz", gzip.compress(LONG_ROWS)[:-1000]),
    "unfinished text": ("m.txt", LONG_ROWS, "m.txt.gz", gzip.compress(LONG_ROWS.replace(b"\n", b"\r\n"))[:-1000]),
    "unfinished array": ("m.jsonl", jsonl(A), "m.json", FORMS["m.json"](A)[:-1]),
    "empty archive": ("m.jsonl", jsonl(A), "m.jsonl.gz", b""),
    "chats": ("m.parquet", parquet(CHATS, "messages"), "m.json", json.dumps([{"messages": each} for each in CHATS])),
}


@pytest.mark.parametrize("case", NO_OTHER_DATA)
def test_copy_that_has_only_other_bytes_or_fewer_rows_is_ignored(tmp_path, case):
    name, content, copy, copied = NO_OTHER_DATA[case]
    write(tmp_path, {name: content, copy: copied})
    if not copied:  # the target of a link counts as its copy
        (tmp_path / f"link-{copy}").symlink_to(copy)
    assert [entry.name for entry in check_files(tmp_path).manifest[0].entries] == [name]


@pytest.mark.parametrize("chat", [call(x=-2), [CHATS[0][0], CHATS[0][1] | {"reasoning_content": "R"}]])
def test_copy_is_refused_if_its_chats_differ_only_in_calls_or_reasoning(tmp_path, chat):
    write(tmp_path, {"m.jsonl": jsonl(CHATS, "messages"), "m.jsonl.gz": gzip.compress(jsonl([chat], "messages"))})
    with pytest.raises(ConfigError, match="whose line 1 is not in"):
        check_files(tmp_path)


@pytest.mark.parametrize("name", ["m.old", "m.txt"])
def test_copy_is_compared_with_an_original_that_has_got_another_ending(run, tmp_path, name):
    first = Start(run, data := write(tmp_path / "data", {"m.jsonl": jsonl(A)}))
    (data / "m.jsonl").rename(data / name)
    assert Start(run, write(data, {"m.parquet": parquet(A)}), before=first).read() == A


def test_copy_is_compared_with_what_is_trained_and_not_with_an_ignored_excerpt(run, tmp_path):
    first = Start(run, data := write(tmp_path / "data", {"m.jsonl.gz": gzip.compress(jsonl(A))}))
    write(data, {"m.jsonl": jsonl(A[:5]), "m.jsonl.xz": lzma.compress(jsonl(A))})
    assert Start(run, data, before=first).read() == A
    append(data / "m.jsonl.gz", gzip.compress(jsonl(C)))
    assert Start(run, write(data, {"m.jsonl": jsonl(A + C)}), before=first).read() == A + C
    with pytest.raises(ConfigError, match=r"got m\.jsonl, whose line 25 is not in m\.jsonl\.gz"):
        Start(run, write(data, {"m.jsonl": jsonl(A + C + B)}), before=first)


def test_long_comparison_says_what_the_start_waits_for(tmp_path, monkeypatch, capsys):
    def wait_for_line(*_):
        deadline = time.monotonic() + 30
        while not printed[-1] and time.monotonic() < deadline:
            printed.append(capsys.readouterr().err)

    printed = [""]
    monkeypatch.setattr(copies, "SILENT_SECONDS", 0)
    monkeypatch.setattr(copies, "further_row", wait_for_line)
    check_files(write(tmp_path, {each: FORMS[each](A) for each in ("m.jsonl", "m.json")}))
    assert f"comparing 2 files (444 bytes) such as {tmp_path}/m.json, because" in printed[-1]


def test_archive_that_cannot_be_decompressed_is_refused_only_if_the_plain_file_is_cut_or_smaller(tmp_path):
    check_files(write(tmp_path, {"m.jsonl": jsonl(A), "m.jsonl.gz": bytes(100)}))
    with pytest.raises(
        ConfigError, match=r"got m\.jsonl\.gz, whose .* the rest of the unfinished m\.jsonl: decompress"
    ):
        check_files(write(tmp_path, {"m.jsonl": jsonl(A)[:-5]}))
    with pytest.raises(ConfigError, match=r"got m\.jsonl\.gz, whose bytes cannot be decompressed, and are more"):
        check_files(write(tmp_path, {"m.jsonl.gz": jsonl(A + C)}))


def test_archive_beside_a_link_to_another_file_is_compared(tmp_path):
    write(tmp_path, {"a.jsonl": jsonl(A), "b.jsonl.gz": gzip.compress(jsonl(B))})
    (tmp_path / "b.jsonl").symlink_to("a.jsonl")
    with pytest.raises(ConfigError, match=r"got b\.jsonl\.gz, whose line 1 is not in b\.jsonl"):
        check_files(tmp_path)


def test_array_is_read_if_the_pattern_leaves_out_its_other_format(run, tmp_path):
    data = write(tmp_path / "data", {"m.json": FORMS["m.json"](A), "m.jsonl": jsonl(A), "n.json": FORMS["m.json"](B)})
    assert Start(run, data / "*.json").read() == A + B


@pytest.mark.parametrize("name", ["m.parquet", "m.json"])
@pytest.mark.parametrize("rows", [A[::-1], A[3:], B + A], ids=["shuffled", "a part", "more"])
def test_namesake_with_the_same_rows_in_another_order_is_refused(run, tmp_path, name, rows):
    first = Start(run, data := write(tmp_path / "data", {"m.jsonl": jsonl(A)}))
    write(data, {name: FORMS[name](rows)})
    for before, remedy in ((None, "select only one"), (first, f"move '{data / name}' out")):
        with pytest.raises(ConfigError, match=f"must hold no rows that are also read in another format.*: {remedy}"):
            Start(run, data, before=before)
    with pytest.raises(ConfigError, match="must hold no rows that are also read in another format"):
        next(iter(build(LocalTextDataLoader.Config(dataset_path=str(data)))))


@pytest.mark.parametrize("rows", [C, A[::-1] + B], ids=["appended", "first"])
def test_namesake_of_a_file_that_has_grown_is_refused(run, data, rows):
    first = Start(run, data)
    append(data / "m.jsonl", jsonl(C))
    second = Start(run, data, before=first)
    with pytest.raises(ConfigError, match="whose rows are also in"):
        Start(run, write(data, {"m.parquet": parquet(rows)}), before=second)


def test_namesakes_with_other_rows_are_both_trained_and_compared_once(run, tmp_path, monkeypatch):
    first = Start(run, data := write(tmp_path / "data", {"m.jsonl": jsonl(A), "m.parquet": parquet(B + A[:1])}))
    monkeypatch.delattr(copies, "repeats")
    assert Start(run, data, before=first).read() == A + B + A[:1]


@pytest.mark.parametrize("name", ["m.json", "m.jsonl.gz", "m.parquet"])
def test_copy_in_another_source_is_refused(tmp_path, name):
    write(tmp_path, {each: FORMS[each](A) for each in ("m.jsonl", name)})
    sources = [Source(path=f"{tmp_path}/*{each[1:]}") for each in ("m.jsonl", name)]
    with pytest.raises(ConfigError, match=rf"{name}', whose rows are also in .*m\.jsonl'"):
        check_files(None, sources=sources)


def test_copy_of_validation_data_is_compared(run, tmp_path):
    write(tmp_path, {"a/m.jsonl": jsonl(A), "b/m.jsonl": jsonl(B), "b/m.jsonl.gz": gzip.compress(jsonl(B + C))})
    paths = f"dataloader.dataset_path={tmp_path}/a", f"validator.dataloader.dataset_path={tmp_path}/b"
    with pytest.raises(ConfigError, match=r"^validator\..* whose line 13 is not in"):
        list_data(load("llama3_debug", f"dump_folder={run}", "validator.enable=true", *paths), compares_copies=True)


def test_run_compares_a_copy_once_and_knows_it_after_its_original_is_renamed(run, tmp_path, monkeypatch):
    data = write(tmp_path / "data", {each: FORMS[each](A) for each in ("m.jsonl", "m.jsonl.gz")})
    first = Start(run, data)
    first.inventory.manifest[:] = read_manifest(str(write_manifest(run, first.inventory.manifest)))
    moved = shutil.copytree(data, tmp_path / "moved", copy_function=shutil.copy)
    monkeypatch.delattr(copies, "TextContent")
    assert Start(run, moved, before=first).read() == A
    (moved / "m.jsonl").rename(moved / "n.jsonl")
    assert Start(run, moved, before=first).read() == A


def test_copy_of_a_file_that_has_grown_is_not_trained_again(run, data):
    first = Start(run, data)
    first.read()
    write(data, dict.fromkeys(("m.jsonl", "backup.jsonl"), jsonl([*A, *C])))
    assert Start(run, data, before=first).read() == C


def test_only_the_chats_of_an_added_source_are_new_at_a_resume(tmp_path):
    for name, rows in (("a", A), ("b", B)):
        write(tmp_path, {f"{name}.jsonl": "".join(json.dumps({"prompt": "Q", "completion": x}) + "\n" for x in rows)})
    sources = [Source(path=str(tmp_path / f"{name}.jsonl")) for name in "ab"]
    before = check_files(None, sources=sources[:1]).manifest
    assert [each.path for each in check_files(None, sources=sources, before=before).new_chats] == [sources[1].path]


def test_text_keeps_growing_when_token_files_appear_beside_it(run, tmp_path):
    first = Start(run, data := write(tmp_path / "data", {"a.md": A[0], "README.md": "a card"}))
    write(data, {"b.md": A[1], "a.bin": b"ids!"})
    assert Start(run, data, before=first).read() == A[:2]


def test_run_of_0_1_0_continues_with_a_file_that_a_new_run_would_refuse(run, tmp_path):
    data = write(tmp_path / "data", {"a.bin": bytes([1, 0]) * 99})
    saved = [fingerprint(released_files(str(data), "uint16"))]
    assert Start(run, data, fingerprints=saved, dtype="uint16").read()
    with pytest.raises(ConfigError, match="like a mask"):
        Start(run, data, dtype="uint16")


def test_moved_folder_continues(run, data):
    first = Start(run, data)
    read = first.read(5)
    moved = shutil.move(shutil.copytree(data, data.with_name("copy"), copy_function=shutil.copy), data.with_name("new"))
    shutil.rmtree(data)
    assert read + Start(run, moved, before=first).read() == [*A, *B[:2]]


COMPRESS = {
    "gz": gzip.compress,
    "bz2": bz2.compress,
    "xz": lzma.compress,
    "zst": lambda content: pyarrow.compress(content, "zstd", asbytes=True),
}

WIDE = numbered("b", range(200))
WIDE_LINES = jsonl(WIDE).replace(b"}", b" " * 881 + b"}")
"""More text than one read of a stream takes."""


@pytest.mark.parametrize("rows", [C, []], ids=["rows", "empty"])
@pytest.mark.parametrize("ending", COMPRESS)
def test_stream_that_is_appended_to_a_compressed_file_is_trained_once(run, tmp_path, ending, rows):
    data = write(tmp_path / "data", {f"a.jsonl.{ending}": COMPRESS[ending](jsonl(A))})
    first = Start(run, data, shards=3)
    read = first.read(2)
    append(data / f"a.jsonl.{ending}", COMPRESS[ending](jsonl(rows)))
    second = Start(run, data, before=first, shards=3)
    read += second.read(1)
    assert sorted(read + Start(run, data, before=second, shards=3).read()) == A + rows


@pytest.mark.parametrize("written", [1, 20, -9, -1])
@pytest.mark.parametrize("ending", COMPRESS)
def test_stream_that_is_being_appended_is_read_whole_by_a_later_start(run, tmp_path, ending, written):
    name, stream = f"a.jsonl.{ending}", COMPRESS[ending](WIDE_LINES)
    first = Start(run, data := write(tmp_path / "data", {name: COMPRESS[ending](jsonl(A))}))
    append(data / name, stream[:written])
    second = Start(run, data, before=first)
    assert second.read() == A and "unfinished" in second.inventory.lines[0]
    append(data / name, stream[written:])
    assert Start(run, data, before=second).read() == WIDE


def test_stream_whose_writer_has_died_hides_no_other(run, tmp_path):
    first = Start(run, data := write(tmp_path / "data", {"a.jsonl.gz": gzip.compress(jsonl(A))}))
    append(data / "a.jsonl.gz", gzip.compress(WIDE_LINES) + gzip.compress(jsonl(B))[:20])
    os.utime(data / "a.jsonl.gz", (0, 0))
    second = Start(run, data, before=first)
    assert second.read()[:140] == (A + WIDE)[:140]
    append(data / "a.jsonl.gz", gzip.compress(jsonl(C)))
    assert Start(run, data, before=second).read() == C


@pytest.mark.parametrize("ending", COMPRESS)
def test_torn_stream_in_a_file_that_keeps_changing_is_reported_and_holds_back_no_earlier_one(run, tmp_path, ending):
    name, compress = f"a.jsonl.{ending}", COMPRESS[ending]
    first = Start(run, data := write(tmp_path / "data", {name: compress(jsonl(A))}))
    behind = compress(random.Random(0).randbytes(300_000))
    append(data / name, compress(WIDE_LINES) + compress(jsonl(B))[:20] + behind)
    second = Start(run, data, before=first)
    assert second.read(20) == (A + WIDE)[:20]
    *_, last = Corpus(str(data), listed=second.inventory.manifest[0]).documents()
    assert "cannot be decompressed" in last.why


def test_damaged_stream_without_any_text_is_refused_with_a_remedy(run, tmp_path):
    first = Start(run, data := write(tmp_path / "data", {"a.jsonl.gz": (whole := gzip.compress(jsonl(A)))}))
    append(data / "a.jsonl.gz", gzip.compress(jsonl(B))[:20])
    os.utime(data / "a.jsonl.gz", (0, 0))
    with pytest.raises(ConfigError, match=f"its new bytes are damaged .*its first {len(whole)} bytes"):
        Start(run, data, before=first)


@pytest.mark.parametrize("size", [1000, 2**16], ids=["within a read", "at the end of a read"])
@pytest.mark.parametrize("zeros", [0, 2**14])
def test_bzip2_stream_whose_start_is_damaged_is_reported_after_all_earlier_text(tmp_path, zeros, size):
    write(tmp_path, {"a.jsonl.bz2": bz2.compress(jsonl(A).rjust(size)) + bytes(zeros) + bz2.compress(jsonl(B))[1:]})
    *rows, last = Corpus(str(tmp_path)).documents()
    assert rows == A and "cannot be decompressed" in last.why


def lines(rows):
    return "".join(f"{row * 9}\n" for row in rows).encode()


@pytest.mark.parametrize("rows", [C, C[3:6], A + C, C[::-1] + B], ids=["the same", "some", "the whole file", "more"])
@pytest.mark.parametrize(
    ("name", "text", "other", "form"),
    [
        ("m.jsonl.gz", jsonl, "n.jsonl", jsonl),
        ("m.jsonl.gz", jsonl, "n.parquet", parquet),
        ("m.txt.gz", lines, "n.txt", lines),
    ],
)
def test_run_of_0_7_0_is_refused_a_stream_that_it_has_got_as_a_file(tmp_path, name, text, other, form, rows):
    (source,) = check_files(write(tmp_path, {name: (first := gzip.compress(text(A)))})).manifest
    (source,) = check_files(write(tmp_path, {other: form(rows), "o.txt": C[0]}), before=[source]).manifest
    before = [replace(source, division=None)]
    with pytest.raises(ConfigError, match=f"where {name} has grown, and its new bytes repeat {other} .move {name}"):
        check_files(write(tmp_path, {name: first + gzip.compress(text(C))}), before=before)
    write(tmp_path, {name: first + gzip.compress(text([C[4], "d0000"]) + C[0].encode())})
    assert len(check_files(tmp_path, before=before).manifest[0].entries) == 4


def test_frame_of_zstd_may_be_appended_to_a_file_that_begins_with_a_skippable_one(run, tmp_path):
    skippable = bytes.fromhex("502a4d18") + bytes(4)
    first = Start(run, data := write(tmp_path / "data", {"a.jsonl.zst": skippable + COMPRESS["zst"](jsonl(A))}))
    append(data / "a.jsonl.zst", COMPRESS["zst"](jsonl(C)))
    assert Start(run, data, before=first).read() == A + C


@pytest.mark.parametrize(
    ("name", "content", "options"),
    [
        ("a.jsonl.gz", gzip.compress(jsonl(numbered("a", range(40_000)))), {}),
        ("a.jsonl", jsonl(A + C).decode().encode("utf-16"), {}),
        ("a.bin", bytes([7, 0]) * 100, {"dtype": "uint16"}),
    ],
    ids=["a download", "UTF-16", "tokens"],
)
def test_file_whose_new_bytes_cannot_be_read_is_refused_until_it_is_cut_back(run, tmp_path, name, content, options):
    size = len(content) // 4 * 2
    first = Start(run, data := write(tmp_path / "data", {name: content[:size]}), **options)
    with pytest.raises(ConfigError, match=f"where {name} has grown, .*a copy of its first {size} bytes"):
        Start(run, write(data, {name: content}), before=first, **options)
    assert Start(run, write(data, {name: content[:size]}), before=first, **options).read(1)


def test_edited_document_is_counted(run, data):
    first = Start(run, data)
    write(data, {"n.txt": C[0]})
    second = Start(run, data, before=first)
    assert second.read() == [*A, C[0], B[1]] and ", 1 edited" in second.inventory.lines[0]


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (lambda data: (data / "n.txt").unlink(), "n.txt is missing"),
        (lambda data: write(data, {"m.jsonl": jsonl(C)}), "m.jsonl has changed"),
        (lambda data: write(data, {"m.jsonl": jsonl([*C, *A])}), "m.jsonl has changed"),
    ],
)
def test_file_that_is_gone_or_changed_is_refused(run, data, change, problem):
    first = Start(run, data)
    change(data)
    with pytest.raises(ConfigError, match=f"dataset_path must hold the data of the checkpoint, got .* where {problem}"):
        Start(run, data, before=first)


def test_other_folder_with_as_many_small_files_is_refused(run, tmp_path):
    first = Start(run, write(tmp_path / "one", {"text.txt": A[0]}))
    with pytest.raises(ConfigError, match=r"where text\.txt has changed"):
        Start(run, write(tmp_path / "two", {"text.txt": B[0]}), before=first)


def sources(folder, *names, **weights):
    return [Source(path=str(folder / name), weight=weights.get(name, 1)) for name in names]


@pytest.fixture
def three(tmp_path):
    return write(tmp_path, {f"{texts[0][0]}/0.jsonl": jsonl(texts) for texts in (A, B, C)})


def test_sources_may_be_swapped_inserted_and_moved(run, three):
    first = Start(run, sources=sources(three, "a", "b", a=3))
    read = first.read(8)
    (three / "a").rename(three / "moved")
    second = Start(run, sources=sources(three, "c", "b", "moved"), before=first)
    assert sorted(read + second.read()) == [*A, *B, *C]


@pytest.mark.parametrize("names", ["b", "ab"])
def test_source_that_is_removed_or_has_no_weight_needs_no_files_and_keeps_its_position(run, three, names):
    first = Start(run, sources=sources(three, "a", "b"))
    read = first.read(8)
    (three / "a").rename(three / "away")
    second = Start(run, sources=sources(three, *names, a=0), before=first)
    read += (after := second.read())
    assert {text[0] for text in after} == {"b"} and "a is not read" in second.inventory.lines[0]
    (three / "away").rename(three / "a")
    second.loaders[0].load_state_dict(second.loaders[0].state_dict())
    assert sorted(read + Start(run, sources=sources(three, "a", "b"), before=second).read()) == [*A, *B]


def test_source_that_moves_while_its_old_path_has_no_weight_keeps_its_position(run, three):
    first = Start(run, sources=sources(three, "a", "b"))
    read = first.read(8)
    (three / "a").rename(three / "moved")
    second = Start(run, sources=sources(three, "a", "b", "moved", a=0), before=first)
    read += second.read(2)
    third = Start(run, sources=sources(three, "a", "b", "moved", a=0), before=second)
    assert sorted(read + third.read()) == [*A, *B]


def test_replacement_that_repeats_a_file_is_refused_with_its_name(run, tmp_path):
    write(tmp_path, {"a/0.jsonl": jsonl(A), "a/1.jsonl": jsonl(B), "b/0.jsonl": jsonl(A), "b/1.jsonl": jsonl(C)})
    first = Start(run, sources=sources(tmp_path, "a"))
    with pytest.raises(ConfigError, match=r"1\.jsonl has changed \(restore it, or leave out 0\.jsonl and"):
        Start(run, sources=sources(tmp_path, "a", "b", a=0), before=first)
    (tmp_path / "b/0.jsonl").unlink()
    assert Start(run, sources=sources(tmp_path, "a", "b", a=0), before=first).read() == C


def test_source_that_is_merged_into_another_is_refused(run, three):
    first = Start(run, sources=sources(three, "a", "b"))
    (three / "a").rename(three / "b" / "a")
    with pytest.raises(ConfigError, match="must gain no files that the run has read in another source"):
        Start(run, sources=sources(three, "b"), before=first)


def test_run_of_0_1_0_keeps_the_files_that_it_read_and_takes_only_new_ones(run, tmp_path):
    data = write(
        tmp_path / "data", {"README.md": B[0], "test.jsonl": jsonl(A), "train.json": jsonl(A), "_t/a.txt": B[1]}
    )
    first = Start(run, data, fingerprints=[fingerprint(released_files(str(data), None))])
    read = first.read(1)
    write(data, {"more.jsonl": jsonl(C)})
    assert read + Start(run, data, before=first).read() == [*B[:2], *A, *C]


def test_checkpoint_without_a_manifest_is_refused_for_other_files(run, data):
    with pytest.raises(ConfigError, match=r"must hold the data of the checkpoint \(2 files, checksum of sizes 0\)"):
        Start(run, data, fingerprints=["2 files, checksum of sizes 0"])


def validated(folder, training, validation):
    paths = f"dataloader.dataset_path={folder / training}", f"validator.dataloader.dataset_path={folder / validation}"
    return list_data(load("llama3_debug", f"dump_folder={folder}/run", "validator.enable=true", *paths))


def test_validation_path_is_read_like_the_training_data(three):
    listed = validated(three, "a", "b/*.jsonl")
    assert listed.lines[1] == f"validation data: {three}/b/*.jsonl: reads 1 .jsonl file (216 bytes)"
    assert listed.first_files == [f"{three}/a/0.jsonl", f"{three}/b/0.jsonl"]
    with pytest.raises(ConfigError, match=r"^validator\.dataloader\.dataset_path must name a file or a folder that"):
        validated(three, "a", "missing")


def test_validation_files_among_the_training_files_are_refused_unless_both_are_the_same(three):
    with pytest.raises(ConfigError, match=r"^validator.* must share no file with dataloader\.dataset_path, got .*b/0"):
        validated(three, ".", "b")
    assert "it is also trained" in validated(three, "a", "a").lines[-1]


def test_copy_of_a_validation_file_among_the_training_files_is_refused(three):
    (three / "a/copy.jsonl").write_bytes((three / "b/0.jsonl").read_bytes())
    with pytest.raises(
        ConfigError,
        match=r"must have no file of which the training data has a copy, got .*b/0\.jsonl', which equals .*copy",
    ):
        validated(three, "a", "b")


def test_resumed_run_is_refused_only_validation_files_that_it_has_not_trained(three, monkeypatch):
    def resumed_from(manifest):
        with monkeypatch.context() as patch:
            patch.setattr("monarch_titan.resume.data._manifest", lambda *_: manifest)
            paths = f"dataloader.dataset_path={three / 'a'}", f"validator.dataloader.dataset_path={three / 'a/late'}"
            return list_data(load("llama3_debug", "validator.enable=true", *paths), replace(NEW_RUN, step=1))

    before = validated(three, "a", "a").inventories[0][1].manifest
    (three / "b").rename(three / "a/late")
    with pytest.raises(ConfigError, match="must share no file with"):
        resumed_from(before)
    assert "it is also trained" in resumed_from(validated(three, "a", "a").inventories[0][1].manifest).lines[-1]
