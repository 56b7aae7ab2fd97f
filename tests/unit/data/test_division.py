"""Readers get about equal pieces of any files, and each token is read once per epoch, also after resharding."""

import gzip
import itertools
import json
import random
from collections import Counter

import numpy
import pyarrow as pa
import pytest

from monarch_titan.data.documents import EARLIER_RULES, SourceRules
from monarch_titan.data.formats import text_formats
from monarch_titan.data.reading import division
from monarch_titan.data.reading.lanes import LaneShares, dealer_of
from monarch_titan.data.reading.packing import PackedSource
from monarch_titan.data.reading.text_dataset import LocalTextDataset
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.data.selection.manifest import ListedSource, ManifestEntry, read_manifest, write_manifest
from monarch_titan.errors import ConfigError
from monarch_titan.resume.data import resharded
from tests.support.data_files import Start, check_files, jsonl, numbered, write_megatron
from tests.support.text_files import write_parquet
from tests.support.text_loaders import TOKENIZER, lists, loader

BOS, EOS, FIRST_WORD, EPOCH = 1, 2, 10, 10**8


class Words:
    """Each word is the number of its token."""

    def encode(self, text, **_):
        return [BOS, *(int(word, 16) for word in text.split()), EOS]


def text_of(document):
    return " ".join(f"{word:07x}" for word in document)


def write_arrow(path, texts):
    table = pa.table({"text": texts})
    with pa.ipc.new_stream(path, table.schema) as writer:
        writer.write_table(table, max_chunksize=7)


def ids_of(documents):
    return [[BOS, *document, EOS] for document in documents]


ROWS = {
    "jsonl": lambda path, texts: path.write_bytes(jsonl(texts)),
    "jsonl.gz": lambda path, texts: path.write_bytes(gzip.compress(jsonl(texts), 1)),
    "json": lambda path, texts: path.write_text(json.dumps([{"text": text} for text in texts])),
    "parquet": lambda path, texts: write_parquet(path, texts, row_group_size=7),
    "arrow": write_arrow,
}
FORMATS = (*ROWS, "txt", "txt.gz", "utf-16", "megatron", "npy")


def write(folder, kind, name, documents):
    if kind in ROWS:
        ROWS[kind](folder / f"{name}.{kind}", list(map(text_of, documents)))
    elif kind == "megatron":
        write_megatron(folder / name, ids_of(documents), "int32")
    elif kind == "npy":
        numpy.save(folder / name, numpy.concatenate(ids_of(documents)))
    else:
        for number, document in enumerate(documents):
            content = text_of(document).encode("utf-16" if kind == "utf-16" else "utf-8")
            path = folder / f"{name}_{number:04}.{'txt' if kind == 'utf-16' else kind}"
            path.write_bytes(gzip.compress(content, 1) if kind == "txt.gz" else content)


class Run:
    """A source, and the readers of one start after another."""

    def __init__(self, folder, kind, *, infinite, rules=EARLIER_RULES):
        self._rules = rules
        self.folder, self._kind, self._infinite = folder / "data", kind, infinite
        self.folder.mkdir()
        self.documents, self.readers, self._manifest = [], [], []

    def add(self, lengths):
        first = self.documents[-1].stop if self.documents else FIRST_WORD
        added = [range(*ends) for ends in itertools.pairwise(itertools.accumulate(lengths, initial=first))]
        write(self.folder, self._kind, f"{len(self.documents):05}", added)
        self.documents += added

    def start(self, count, seq_len, *, reshards=True):
        states = [json.loads(json.dumps(each.state_dict())) for each in self.readers]
        manifest = check_files(self.folder, before=self._manifest, rules=self._rules).manifest
        manifest = resharded(manifest, states, seq_len) if reshards and states else manifest
        self._manifest = (listed,) = read_manifest(str(write_manifest(self.folder.parent, manifest)))
        self.readers = []
        for shard in range(count):
            dealer = dealer_of(Corpus(str(self.folder), listed=listed, eos_id=EOS), seq_len, listed.division)
            options = {"seq_len": seq_len, "shard": shard, "num_shards": count, "infinite": self._infinite}
            self.readers.append(reader := LocalTextDataset(dealer, Words(), **options))
            reader.pad_last_pieces()
            if not reshards:
                reader.load_state_dict(states[shard])

    def pairs(self):
        """Return each (input, label) of an epoch."""
        return Counter(pair for ids in ids_of(self.documents) for pair in itertools.pairwise(ids))


def pairs_in(samples):
    pairs = (zip(inputs["input"].tolist(), labels.tolist(), strict=True) for inputs, labels in samples)
    return [pair for pair in itertools.chain.from_iterable(pairs) if pair[1] >= 0]


@pytest.fixture
def small_pieces(monkeypatch):
    monkeypatch.setattr(text_formats, "JSON_BLOCK", 2**16)
    monkeypatch.setattr(division, "SMALLEST_PIECE", 2**15)
    monkeypatch.setattr(division, "PARTS_IN_PIECE", 1)


@pytest.fixture
def ids_name_their_epoch(monkeypatch):
    def with_epoch(self, *arguments, ids=PackedSource._ids):
        return [each + EPOCH * self.dealer.cursor.epoch for each in ids(self, *arguments)]

    monkeypatch.setattr(PackedSource, "_ids", with_epoch)


RULES = {
    "in order": EARLIER_RULES,
    "shuffled": SourceRules("shuffled", 1, 2**26),
    "small buffer": SourceRules("shuffled", 2, 2**17),
}


def uneven(dice):
    return [dice.choice([1, 30, 300, 3000, 9000, 40000][: dice.choice([3, 4, 6])]) for _ in range(dice.randint(1, 25))]


def drift(run, dice, *, grows):
    """Read with some starts, whose readers are not equally far. Some have not begun."""
    read = []
    count = seq_len = 0
    for _ in range(dice.randint(2, 5)):
        if grows and dice.random() < 0.3:
            run.add(uneven(dice))
        reshards = not count or dice.random() < 0.7
        if reshards:
            count = dice.choice([1, 2, 3, 8, 40])
            takes_turns = any(each.state_dict()["sources"][0]["turns"] for each in run.readers)
            seq_len = seq_len if takes_turns else dice.choice([500, 1100, 4000])
        run.start(count, seq_len, reshards=reshards)
        for reader in run.readers:
            read += pairs_in(itertools.islice(reader, dice.choice([0, 1, 5, 40]) * 2000 // seq_len // count + 1))
    return read, seq_len


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(23))
@pytest.mark.usefixtures("small_pieces")
@pytest.mark.last_case_in_ci
def test_one_pass_has_each_token_once(tmp_path, seed):
    dice = random.Random(seed)
    run = Run(tmp_path, FORMATS[seed % len(FORMATS)], infinite=False, rules=[*RULES.values()][seed % 3])
    for _ in range(dice.randint(1, 3)):
        run.add(uneven(dice))
    read, seq_len = drift(run, dice, grows=True)
    run.start(dice.choice([1, 3, 7]), seq_len)
    read += [pair for reader in run.readers for pair in pairs_in(reader)]
    assert Counter(read) == run.pairs()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.usefixtures("small_pieces", "ids_name_their_epoch")
@pytest.mark.last_case_in_ci
def test_each_epoch_has_each_token_once(tmp_path, seed):
    dice = random.Random(seed)
    run = Run(tmp_path, FORMATS[seed % len(FORMATS)], infinite=True, rules=[*RULES.values()][seed % 3])
    for _ in range(dice.randint(1, 2)):
        run.add([3000, *uneven(dice)])
    read, seq_len = drift(run, dice, grows=False)
    epochs = 2 + max(read)[0] // EPOCH
    run.start(dice.choice([1, 3, 7]), seq_len)
    for reader in run.readers:
        samples = iter(reader)
        while reader.state_dict()["sources"][0]["epoch"] < epochs + 1:
            read += pairs_in([next(samples)])
    for epoch in range(epochs):
        pairs = Counter((first % EPOCH, label % EPOCH) for first, label in read if first // EPOCH == epoch)
        assert pairs == run.pairs(), epoch


@pytest.mark.slow
@pytest.mark.parametrize("kind", FORMATS)
@pytest.mark.last_case_in_ci
def test_readers_get_about_equal_shares_of_uneven_books(tmp_path, kind):
    dice = random.Random(0)
    run = Run(tmp_path, kind, infinite=False, rules=RULES["shuffled"])
    run.add([int(min(250_000, max(5000, dice.lognormvariate(10.3, 0.9)))) for _ in range(50)])
    run.start(8, 1024)
    samples = [sum(1 for _ in reader) for reader in run.readers]
    mean = sum(samples) / len(samples)
    assert sum(min(each, mean) for each in samples) > 0.9 * sum(samples), samples


def test_positions_run_on_through_the_chunks_of_a_document(tmp_path):
    run = Run(tmp_path, "txt", infinite=False)
    run.add([30_000])
    run.start(1, 10_000)
    assert [inputs["positions"].tolist() for inputs, _ in run.readers[0]][:3] == [list(range(10_000))] * 3


@pytest.mark.parametrize(("files", "readers", "most"), [(16, 16, 1), (16, 128, 9), (100, 16, 2)])
def test_compressed_file_has_few_readers(tmp_path, files, readers, most):
    run = Run(tmp_path, "jsonl.gz", infinite=False)
    for _ in range(files):
        run.add([300] * 20)
    epoch = division.EpochShares(Corpus(str(run.folder)), division.SourceDivision(part=1), 0, readers)
    sharing = Counter(dealt.span.file for reader in range(readers) for dealt in epoch.of(reader))
    assert len(sharing) == files and max(sharing.values()) <= most


@pytest.mark.parametrize("rules", ["in order", "shuffled"])
def test_edited_text_moves_no_piece(tmp_path, rules):
    run = Run(tmp_path, "txt", infinite=False, rules=RULES[rules])
    run.add([100] * 40)
    run.start(4, 50)
    read = [pair for reader in run.readers for pair in pairs_in(itertools.islice(reader, 3))]
    first = min(run.folder.iterdir())
    first.write_text(first.read_text() + " " * 5000)
    run.start(4, 50, reshards=False)
    assert Counter(read + [pair for reader in run.readers for pair in pairs_in(reader)]) == run.pairs()


def test_limit_of_documents_ends_no_sample_within_one(tmp_path):
    run = Run(tmp_path, "txt", infinite=False)
    run.add([25_000, 100, 100])
    run.start(1, 10_000)
    run.readers[0].limit_documents(1)
    assert [len(pairs_in([each])) for each in run.readers[0]] == [10_000, 10_000, 5001, 101, 101]


def test_damaged_files_of_all_readers_count_together(tmp_path):
    (tmp_path / "data").mkdir()
    for number in range(120):
        content = gzip.compress(jsonl([f"{100 + number}"] * 9), 0)
        (tmp_path / f"data/{number:03}.jsonl.gz").write_bytes(content[:-4] + b"1234" if number % 30 == 0 else content)

    def read(shard):
        corpus = Corpus(str(tmp_path / "data"), rules=SourceRules("files"))
        corpus.require_clear_path()  # as if the files were too large for the check of a start
        reader = LocalTextDataset(corpus, Words(), seq_len=2, shard=shard, num_shards=4)
        reader.share_damage(tmp_path / "damaged")
        return list(reader)

    assert all(read(shard) for shard in (0, 1, 0))
    with pytest.raises(ConfigError, match="98% of its bytes in whole files, got 3 of 120"):
        read(3)


# Shuffling

KINDS = 4


def sorted_run(folder, kind, files, *, documents=2400, seed=0):
    """Return a run on 6 MB of text, whose kinds are the quarters of its words."""
    run = Run(folder, kind, infinite=True, rules=SourceRules("shuffled", seed, 2**26))
    for _ in range(files):
        run.add([300] * (documents // files) if kind in (*ROWS, "megatron", "npy") else [300 * documents // files])
    return run


def mix_of(run, samples):
    words = [word for word, _ in pairs_in(samples) if word >= FIRST_WORD]
    counts = Counter(KINDS * word // run.documents[-1].stop for word in words)
    return [counts[each] / len(words) for each in range(KINDS)]


@pytest.mark.slow
@pytest.mark.parametrize("files", [1, 40])
@pytest.mark.parametrize("kind", FORMATS)
def test_any_twenty_steps_have_the_mix_of_a_sorted_source(tmp_path, kind, files):
    run = sorted_run(tmp_path, kind, files)
    run.start(2, 1024)
    for reader in map(iter, run.readers):
        for _ in range(3):
            assert mix_of(run, itertools.islice(reader, 20)) == pytest.approx([1 / KINDS] * KINDS, abs=0.16)


@pytest.mark.parametrize(
    ("files", "readers", "lanes"),
    [
        ({"jsonl.zst": [12] * 3}, 1, 32),
        ({"jsonl": [6000], "jsonl.zst": [12]}, 1, 32),
        ({"jsonl.zst": [8] * 1000}, 1, 5),
        ({"jsonl.zst": [8] * 1000}, 1000, 1),
        ({"jsonl.zst": [400] * 64}, 1, 1),
    ],
)
def test_reader_has_as_many_lanes_as_fit_into_its_memory(files, readers, lanes):
    sizes = [(ending, size) for ending, each in files.items() for size in each]
    entries = [ManifestEntry(f"{n}.{ending}", size << 20, "jsonl", 0, 0, 0) for n, (ending, size) in enumerate(sizes)]
    corpus = Corpus("", listed=ListedSource(path="", entries=entries, rules=SourceRules("shuffled", 0, 2**26, 2**20)))
    assert LaneShares(corpus, division.SourceDivision(part=1), 0, readers).lanes == [lanes]


def test_seed_decides_the_order_and_shuffle_false_keeps_that_of_the_files_in_every_epoch(tmp_path):
    texts = numbered("a", range(99))
    (data := tmp_path / "data").mkdir()
    (data / "a.jsonl").write_bytes(jsonl(texts))
    reads = [Start(tmp_path / "run", data, seed=seed, infinite=True).read(198) for seed in (0, 0, 1, None)]
    assert reads[0] == reads[1] != reads[2] and reads[3] == texts * 2
    assert texts != reads[0][:99] != reads[0][99:] and sorted(reads[0][:99]) == sorted(reads[0][99:]) == texts


def test_source_keeps_the_order_with_which_it_began_also_under_torchrun(tmp_path):
    (data := tmp_path / "data").mkdir()
    (data / "a.jsonl").write_bytes(jsonl(numbered("a", range(99))))
    for begun, later in itertools.permutations((0, None)):
        whole = Start(tmp_path / "run", data, seed=begun).read()
        first = Start(tmp_path / "run", data, seed=begun)
        assert first.read(9) + Start(tmp_path / "run", data, seed=later, before=first).read() == whole
        first, second = (
            loader(str(data), seq_len=6, shuffle=each is not None, infinite=False) for each in (begun, later)
        )
        read = list(itertools.islice(first, 9))
        second.load_state_dict(first.state_dict())
        assert [TOKENIZER.decode(labels[0].tolist()) for _, labels in (*read, *second)] == whole


@pytest.mark.parametrize("kind", FORMATS)
@pytest.mark.parametrize("rules", ["shuffled", "small buffer"])
@pytest.mark.usefixtures("small_pieces")
@pytest.mark.slow
def test_shuffled_reader_resumes_with_the_same_samples(tmp_path, kind, rules):
    dice = random.Random(0)
    run = Run(tmp_path, kind, infinite=True, rules=RULES[rules])
    for _ in range(3):
        run.add([dice.choice([1, 30, 300, 9000]) for _ in range(8)])
    run.start(2, 500)
    whole = lists(itertools.islice(run.readers[1], 90))
    run.readers = []
    resumed = []
    for _ in range(10):
        run.start(2, 500, reshards=not resumed)
        resumed += lists(itertools.islice(run.readers[1], 9))
    assert resumed == whole
