"""Writing text files, and reading their documents and defects."""

import json
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from monarch_titan.data.documents import Unusable
from monarch_titan.data.reading.text_files import Corpus, Cursor
from tests.support.data_files import check_files


def check_dataset_path(path, encoding="utf-8"):
    check_files(path, encoding, [])


def read(path, encoding="utf-8", *, epoch=0, start=0, **shard):
    """Position -> document."""
    cursor = Cursor(epoch=epoch, document=start)
    documents = Corpus(str(path), encoding).read(cursor, **shard)
    return {cursor.document: document for _, document in documents}  # noqa: B035 (the cursor moves)


def texts(path, **where):
    return [text for text in read(path, **where).values() if isinstance(text, str)]


def defects(path, **where):
    return {row: str(each) for row, each in read(path, **where).items() if isinstance(each, Unusable)}


def find_files(path):
    return [Path(file.path) for file in Corpus(path).files]


def write_jsonl(file, documents):
    file.write_text("".join(json.dumps({"text": text, "id": 1}) + "\n" for text in documents))
    return file


def write_parquet(file, documents, **options):
    pq.write_table(pa.table({"text": documents, "id": [1] * len(documents)}), file, **options)
    return file
