"""Writing text files, and reading their documents and defects."""

import json
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from monarch_titan.data.documents import UnusableDocument
from monarch_titan.data.reading.dealers import PieceDealer
from monarch_titan.data.reading.text_files import Corpus
from tests.support.data_files import check_files


def check_dataset_path(path, encoding="utf-8"):
    check_files(path, encoding, [])


def chunks_of(dealer):
    """Yield the chunks of an epoch, one lane after the other."""
    for lane in dealer.lanes():
        yield from lane.chunks
        lane.is_read = True


def read(path, encoding="utf-8", *, epoch=0, reader=0, readers=1, **options):
    """Return the documents and chunks that a reader gets in an epoch, by their number."""
    dealer = PieceDealer(Corpus(str(path), encoding, **options), seq_len=1)
    dealer.begin(reader, readers)
    dealer.cursor.epoch = epoch
    return dict(enumerate(chunk.content for _, chunk in chunks_of(dealer)))


def resumes_everywhere(path, **options):
    """Return the chunks of a source, after asserting that a reader continues with the same ones from each of them."""
    dealer = PieceDealer(Corpus(str(path), **options), seq_len=1)
    states, chunks = zip(*((dealer.state_dict(), chunk.content) for _, chunk in chunks_of(dealer)), strict=True)
    for number in range(max(0, len(states) - 20), len(states)):
        dealer.load_state_dict(states[number])
        assert tuple(chunk.content for _, chunk in chunks_of(dealer)) == chunks[number:]
    return list(chunks)


def texts(path, **where):
    return [text for text in read(path, **where).values() if isinstance(text, str)]


def defects(path, **where):
    return {row: str(each) for row, each in read(path, **where).items() if isinstance(each, UnusableDocument)}


def find_files(path):
    return [Path(file.path) for file in Corpus(path).files]


def write_jsonl(file, documents):
    file.write_text("".join(json.dumps({"text": text, "id": 1}) + "\n" for text in documents))
    return file


def write_parquet(file, documents, **options):
    pq.write_table(pa.table({"text": documents, "id": [1] * len(documents)}), file, **options)
    return file
