"""A bucket in memory. This module does not load torch."""

from fsspec.implementations.memory import MemoryFileSystem
from fsspec.spec import AbstractBufferedFile


class ObjectStore(MemoryFileSystem):
    """As in S3, an object appears when its upload is closed. ``changes`` lists those written or deleted, in order."""

    cachable = False  # codespell:ignore

    def __init__(self):
        super().__init__()
        self.store = {}
        self.pseudo_dirs = ["", "/runs"]
        self.changes = []

    def lasting_changes(self):
        """Return the ``changes``, except for holds that were written and deleted again."""
        return [name for name in self.changes if not ("/KEEP.until-" in name and self.changes.count(name) == 2)]

    def open(self, path, mode="rb", **options):
        return _Upload(self, path, mode, **options)

    def pipe_file(self, path, value):
        super().open(path, "wb").write(value)
        self.changes.append(path.removeprefix("runs/a/"))

    def rm(self, paths):
        for path in paths:
            self.rm_file(path)
            self.changes.append(path.removeprefix("runs/a/"))


class _Upload(AbstractBufferedFile):
    received = b""

    def _upload_chunk(self, final=False):
        self.received += self.buffer.getvalue()
        if final:
            self.fs.pipe_file(self.path, self.received)
