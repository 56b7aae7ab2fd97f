"""Documents from text files on disk, in an order that every rank computes independently.

Documents are read one *block* at a time: a file, 1024 lines or one row group, see ``data.documents``. Epoch 0 follows
the order of the sorted files. Later epochs shuffle the blocks and the documents inside each block, seeded only by the
epoch. Ranks need not communicate, and at most one block is in memory.

Nothing here needs torch, so that a path can be checked before a process starts.
"""

from __future__ import annotations

import bisect
import itertools
import os
import random
import sysconfig
from collections.abc import Callable, Iterator
from pathlib import Path

from monarch_titan.data.documents import KINDS, UTF_8, Unusable, dataset_error

NOT_STANDARD_LIBRARY = frozenset(
    {"site-packages", "dist-packages", "test", "tests", "idlelib", "lib2to3", "__pycache__"}
)

CHECKED = 100
"""Number of files whose content is checked before a run."""


def _walk(folder: Path, *, skip: frozenset[str] = frozenset()) -> Iterator[Path]:
    """Yield every file below a folder, except hidden files, hidden folders and folders named in ``skip``."""

    def fail(error: OSError) -> None:
        raise error

    for parent, folders, names in os.walk(folder, onerror=fail):
        folders[:] = (name for name in folders if not name.startswith(".") and name not in skip)
        yield from (Path(parent, name) for name in names if not name.startswith("."))


def find_files(path: str | None) -> list[Path]:
    """Return the files of ``dataloader.dataset_path``, sorted so that every rank has the same list.

    A folder is searched for supported formats, skipping hidden files, empty files and links to folders. None selects
    the sources of the running interpreter's standard library, without its tests.

    Raises:
        ConfigError: a ValueError, when there is nothing to read.
    """
    kinds = ", ".join(KINDS)
    if path is None:
        library = Path(sysconfig.get_path("stdlib"))
        files = [file for file in _walk(library, skip=NOT_STANDARD_LIBRARY) if file.suffix == ".py"]
        where = f"None and the standard library in {str(library)!r} has no sources"
    elif not path.strip():
        raise dataset_error("name a file or a folder (without it, the standard library is read)", repr(path))
    elif (root := Path(path).expanduser()).is_dir():
        files = [file for file in _walk(root) if file.suffix.lower() in KINDS]
        where = repr(path)
    elif not root.exists():
        raise dataset_error("name a file or a folder that exists", repr(path))
    elif root.suffix.lower() not in KINDS:
        raise dataset_error(f"name a folder or a file that ends in one of {kinds}", repr(path))
    else:
        files, where = [root], repr(path)
    files = sorted(file for file in files if file.stat().st_size)
    if not files:
        raise dataset_error(f"hold a file that is not empty and ends in one of {kinds}", where)
    return files


def check_dataset_path(path: str | None, encoding: str = UTF_8) -> None:
    """Check in milliseconds, before any process starts, that ``dataloader.dataset_path`` is readable.

    Checks all file names, and a few rows or the schema of the first hundred files. Isolated unusable rows are not an
    error.

    Raises:
        ConfigError: a ValueError that names the option, the rule and the value.
    """
    files = find_files(path)
    checked = [] if path is None else files[:CHECKED]  # the standard library is text
    has_documents = [KINDS[file.suffix.lower()].check(file, encoding) for file in checked]
    if checked == files and not any(has_documents):
        raise _no_document(path)


def _no_document(path: str | None) -> Exception:
    return dataset_error("hold at least one document", repr(path))


class Corpus:
    """All documents under a path, addressed by their position in an epoch.

    ``len()`` is the number of documents, including unusable ones. Counting reads each ``.jsonl`` file once.
    """

    def __init__(self, path: str | None, encoding: str = UTF_8) -> None:
        self._blocks = [
            block for file in find_files(path) for block in KINDS[file.suffix.lower()].blocks(file, encoding)
        ]
        self._first = [0, *itertools.accumulate(block.documents for block in self._blocks)]
        """The row of each block's first document. A document's row is its position in epoch 0."""
        if not len(self):
            raise _no_document(path)

    def __len__(self) -> int:
        return self._first[-1]

    def why_unusable(self, row: int) -> Unusable | None:
        """Return the defect of the document in this row, if it has one."""
        block = bisect.bisect_right(self._first, row) - 1
        (document,) = self._blocks[block].read([row - self._first[block]])
        return document if isinstance(document, Unusable) else None

    def read(
        self,
        *,
        epoch: int = 0,
        start: int = 0,
        shard: int = 0,
        num_shards: int = 1,
        leave_out: Callable[[int, Unusable], None] = lambda row, why: None,
    ) -> Iterator[tuple[int, int, str]]:
        """Yield the position, row and text of a shard's documents in one epoch, from position ``start`` on.

        A document belongs to shard ``position % num_shards``. Blocks without such a document are not read. Unusable
        documents are passed to ``leave_out`` with their row.
        """
        blocks = list(zip(self._first, self._blocks, strict=False))
        if epoch:
            random.Random(epoch).shuffle(blocks)
        first = 0
        for row, block in blocks:
            next_block = first + block.documents
            lowest = max(first, start)
            positions = range(lowest + (shard - lowest) % num_shards, next_block, num_shards)
            if positions:
                order = list(range(block.documents))
                if epoch:
                    # Seeded by position, so that a resumed epoch need not shuffle the earlier blocks.
                    random.Random(f"{epoch} {first}").shuffle(order)
                indices = [order[position - first] for position in positions]
                for position, index, document in zip(positions, indices, block.read(indices), strict=True):
                    if isinstance(document, Unusable):
                        leave_out(row + index, document)
                    else:
                        yield position, row + index, document
            first = next_block
