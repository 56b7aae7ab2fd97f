"""Data that changes during a run, or between two starts, is read once or refused in one line."""

import bz2
import gzip
import itertools
import json
import lzma
import shutil
from dataclasses import replace

import pyarrow
import pytest

from monarch_titan.checkpoints.folder.resume_choice import NEW_RUN
from monarch_titan.config.loader import load
from monarch_titan.data.documents import EARLIER_RULES
from monarch_titan.data.file_ranges import FileRange, fingerprint
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.data.selection.manifest import ManifestEntry, probe
from monarch_titan.errors import ConfigError
from monarch_titan.options.data import Source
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
        assert ("(an unfinished last line)" in start.inventory.lines[0]) == (size <= 100)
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


@pytest.mark.parametrize(("name", "other"), PAIRS)
def test_second_file_of_a_stem_is_refused_in_a_new_source_and_left_out_at_a_resume(run, tmp_path, name, other):
    first = Start(run, data := write(tmp_path / "data", {name: FORMS[name](A)}))
    first.read(5)
    rest = Start(run, data, before=first).read()
    second = Start(run, write(data, {other: FORMS[other](A + C)}), before=first)
    assert second.read() == rest and f"{other} (the stem of another file)" in second.inventory.warnings[0]
    with pytest.raises(ConfigError, match="must hold one data file of each stem"):
        Start(run, data)
    with pytest.raises(ConfigError, match="must hold one data file of each stem"):
        next(iter(build(LocalTextDataLoader.Config(dataset_path=str(data)))))


def test_array_is_read_if_the_pattern_leaves_out_its_other_format(run, tmp_path):
    data = write(tmp_path / "data", {"m.json": FORMS["m.json"](A), "m.jsonl": jsonl(A), "n.json": FORMS["m.json"](B)})
    assert Start(run, data / "*.json").read() == A + B


def test_copy_that_0_8_0_has_compared_stays_unread_after_its_original_is_renamed(tmp_path):
    (source,) = check_files(write(tmp_path, {"m.jsonl": jsonl(A)})).manifest
    size = len(packed := gzip.compress(jsonl(A)))
    write(tmp_path, {"m.jsonl.gz": packed})
    (tmp_path / "m.jsonl").rename(tmp_path / "n.jsonl")
    before = replace(source, copies=[(size, probe(f"{tmp_path}/m.jsonl.gz", size))])
    assert [entry.name for entry in check_files(tmp_path, before=[before]).manifest[0].entries] == ["n.jsonl"]


def test_run_of_0_8_0_still_holds_out_its_test_file(tmp_path):
    before = check_files(write(tmp_path, {"corpus.jsonl": jsonl(A)}), rules=EARLIER_RULES).manifest
    assert check_files(write(tmp_path, {"corpus_test.jsonl": jsonl(B)}), before=before).manifest == before


STRAYS = {
    "unknown format": {"core.1234": "x" * 9999},
    "another split": {"test.jsonl": jsonl(B)},
    "other rows": {"notes.jsonl": jsonl(B, "note")},
    "broken rows": {"new.jsonl": jsonl([*B, None])},
    "a download": {"new.jsonl.gz": gzip.compress(jsonl(B))[:-9]},
    "another encoding": {"new.txt": "caf\u00e9".encode("cp1252")},
    "no table": {"new.parquet": "PAR1"},
    "another generation": {"m-0-of-2.jsonl": jsonl(B)},
}


@pytest.mark.parametrize("stray", STRAYS)
def test_new_file_that_breaks_a_rule_stops_no_resume_and_is_named(run, tmp_path, stray):
    first = Start(run, data := write(tmp_path / "data", {"m-0-of-1.jsonl": jsonl(A)}))
    second = Start(run, write(data, STRAYS[stray] | {"p.jsonl": jsonl(C)}), before=first)
    assert second.read() == A + C and min(STRAYS[stray]) in second.inventory.warnings[0]


def test_file_that_was_left_out_is_read_once_it_is_repaired(run, data):
    first = Start(run, data)
    first.read(14)
    second = Start(run, write(data, STRAYS["a download"]), before=first)
    assert second.read() == []
    assert Start(run, write(data, {"new.jsonl.gz": gzip.compress(jsonl(C))}), before=second).read() == C


def test_what_a_run_has_accepted_is_not_refused_later(run, tmp_path):
    files = {"m.jsonl": jsonl([*A, *[None] * 2000]), "n.jsonl.gz": gzip.compress(jsonl(B))[:-9], "o.csv": "x" * 99999}
    data = write(tmp_path / "data", files)
    assert Start(run, data, fingerprints=[fingerprint(released_files(str(data), None))]).read() == A


def test_copy_of_a_file_that_has_grown_is_not_trained_again(run, data):
    first = Start(run, data)
    first.read()
    write(data, dict.fromkeys(("m.jsonl", "backup.jsonl"), jsonl([*A, *C])))
    assert Start(run, data, before=first).read() == C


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


@pytest.mark.parametrize("ending", COMPRESS)
def test_stream_that_0_8_0_has_found_appended_is_still_read(run, tmp_path, ending):
    name, first, second = f"a.jsonl.{ending}", COMPRESS[ending](jsonl(A)), COMPRESS[ending](jsonl(C))
    start = Start(run, data := write(tmp_path / "data", {name: first}))
    append(data / name, second)
    (source,) = start.inventory.manifest
    stream = ManifestEntry.of(FileRange(str(data / name), len(second), "jsonl", len(first)), name)
    start.inventory.manifest[0] = replace(source, entries=[*source.entries, stream], counts=[1, 2])
    assert Start(run, data, before=start).read() == A + C


@pytest.mark.parametrize("size", [1000, 2**16], ids=["within a read", "at the end of a read"])
@pytest.mark.parametrize("zeros", [0, 2**14])
def test_bzip2_stream_whose_start_is_damaged_is_reported_after_all_earlier_text(tmp_path, zeros, size):
    write(tmp_path, {"a.jsonl.bz2": bz2.compress(jsonl(A).rjust(size)) + bytes(zeros) + bz2.compress(jsonl(B))[1:]})
    *rows, last = Corpus(str(tmp_path)).documents()
    assert rows == A and "cannot be decompressed" in last.why


@pytest.mark.parametrize(
    ("name", "content", "options"),
    [
        ("a.jsonl.gz", gzip.compress(jsonl(A)) * 2, {}),
        ("a.jsonl", jsonl(A + C).decode().encode("utf-16"), {}),
        ("a.bin", bytes([7, 0]) * 100, {"dtype": "uint16"}),
    ],
    ids=["gzip >>", "UTF-16", "tokens"],
)
def test_file_whose_new_bytes_cannot_be_read_is_refused_until_it_is_cut_back(run, tmp_path, name, content, options):
    size = len(content) // 2 + (name == "a.jsonl")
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


@pytest.mark.parametrize("weight", [0, 1])
def test_part_of_a_source_is_trained_again_as_a_source_of_its_own(run, tmp_path, weight):
    write(tmp_path, {"web/best/0.jsonl": jsonl(A), "web/rest/0.jsonl": jsonl(B)})
    first = Start(run, sources=sources(tmp_path, "web"))
    first.read(15)
    second = Start(run, sources=(both := sources(tmp_path, "web", "web/best", web=weight)), before=first)
    assert "web, so their rows are trained again" in second.inventory.lines[-1]
    assert sorted(second.read(4) + Start(run, sources=both, before=second).read()) == A + B[3:] * weight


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
