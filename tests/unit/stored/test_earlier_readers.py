"""A source that was begun before 0.8.0, and is resharded: every token is read once in each epoch."""

import itertools
import random
from collections import Counter

import pytest

from monarch_titan.data.reading.text_dataset import LocalTextDataset
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.stored.data_files import indexed_files
from monarch_titan.stored.earlier_readers import layout_of
from monarch_titan.stored.indexed_corpus import IndexedCorpus
from monarch_titan.stored.numbered_documents import NumberedDocuments
from tests.support.text_files import write_jsonl

pytestmark = pytest.mark.slow

SEQ_LEN, EPOCH = 7, 10**7


class Reader:
    """A shard's dataset, and a tokenizer whose ids name the epoch, the document and the place in it."""

    def __init__(self, corpora, shard, shards, layouts, *, infinite):
        self.tokenized = 0
        options = {"shard": shard, "num_shards": shards, "infinite": infinite}
        self.texts = LocalTextDataset(list(map(NumberedDocuments, corpora, layouts)), self, seq_len=SEQ_LEN, **options)
        self._samples = iter(self.texts)

    def encode(self, text, **_):
        self.tokenized += 1
        source, first, length = map(int, text.split())
        first += EPOCH * self.texts.state_dict()["sources"][source]["epoch"]
        return list(range(first, first + length + 1))

    def read(self, count=None):
        return [token for inputs, _ in itertools.islice(self._samples, count) for token in inputs["input"].tolist()]

    @property
    def epoch(self):
        return min(source["epoch"] for source in self.texts.state_dict()["sources"])


class Data:
    def __init__(self, folder, dice, documents, *, indexed=False, infinite=True):
        self.tokens, self._folder, self._indexed, self._infinite = [], folder, indexed, infinite
        self.layouts = [[] for _ in documents]
        for source, count in enumerate(documents):
            (folder / str(source)).mkdir()
            rows = [(source * 10**6 + 100 * number, dice.randint(1, 30)) for number in range(count)]
            self.tokens += [token for first, length in rows for token in range(first, first + length)]
            for start in range(0, count, 9):
                texts = [f"{source} {first} {length}" for first, length in rows[start : start + 9]]
                write_jsonl(folder / f"{source}/{start:03}.jsonl", texts)

    def readers(self, count):
        def corpus(source):
            path = str(self._folder / str(source))
            return IndexedCorpus(path, "utf-8", indexed_files(path)) if self._indexed else Corpus(path)

        corpora = ([corpus(source) for source in range(len(self.layouts))] for _ in range(count))
        return [Reader(each, n, count, self.layouts, infinite=self._infinite) for n, each in enumerate(corpora)]

    def leave(self, readers):
        states = [reader.texts.state_dict() for reader in readers]
        for source, layouts in enumerate(self.layouts):
            self.layouts[source] = [*layouts, layout_of([state["sources"][source] for state in states])]


def drift(data, dice):
    """Read with a few layouts, whose readers are not equally far, and some have not begun."""
    read = []
    for _ in range(dice.randint(1, 4)):
        readers = data.readers(dice.randint(1, 8))
        read += [token for reader in readers for token in reader.read(dice.choice([0, 1, 5, 20]))]
        data.leave(readers)
    return read


@pytest.mark.parametrize("seed", range(24))
def test_each_token_is_read_once_in_each_epoch(tmp_path, seed):
    dice = random.Random(seed)
    data = Data(tmp_path, dice, dice.choice([[2, 3], [5, 7], [7, 9], [20, 30]]), indexed=seed % 5 == 0)
    read = drift(data, dice)
    epochs = 1 + max(read, default=0) // EPOCH
    for reader in data.readers(dice.randint(1, 8)):
        while reader.epoch <= epochs:
            read += reader.read(5)
    assert [token for token, times in Counter(read).items() if times > 1] == []
    assert {epoch * EPOCH + token for epoch in range(epochs) for token in data.tokens} - set(read) == set()


@pytest.mark.parametrize("seed", range(10))
def test_data_that_ends_is_read_once_but_for_the_last_sample_of_each_reader(tmp_path, seed):
    dice = random.Random(seed)
    data = Data(tmp_path, dice, [400], infinite=False)
    read = drift(data, dice) + [token for reader in data.readers(3) for token in reader.read()]
    ended = sum(row[1] == 45 for layout in data.layouts[0] for row in layout) + 3  # at the end of 45 files
    assert len(set(read)) == len(read) and set(read) <= set(data.tokens)
    assert len(read) > len(data.tokens) - ended * SEQ_LEN


def test_reader_begins_where_its_predecessors_were_and_tokenizes_nothing_that_they_have_read(tmp_path):
    data = Data(tmp_path, random.Random(0), [400])
    behind, ahead = data.readers(2)
    ahead.read(300)
    data.leave([behind, ahead])
    successors = data.readers(4)[1::2]
    (tmp_path / "0/018.jsonl").unlink()  # only a reader that came past it would fail
    assert all(min(reader.read(1)) > 20_000 and reader.tokenized <= SEQ_LEN for reader in successors)
