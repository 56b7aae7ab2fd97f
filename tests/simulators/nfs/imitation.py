"""An imitation of the caches of NFS clients, for all paths below one folder, inside this process.

It follows Linux 6.1 with NFS 4.1, default caches and no delegations. A host remembers for 30 s which file a name
stands for, or that it is missing. Opening, listing or changing the folder ends that. It remembers a file's attributes
for 3 s. Opening the file ends that.

Not imitated:

- Other processes, and compiled code that opens files itself. They use the real folder, and no cache learns of it.
- Functions that were bound before the imitation began (``from os import stat``), duplicated descriptors, and mmap.
- The longer times, up to 60 s, for which Linux remembers what has long been unchanged.
- That a listing, or any change of the folder, often refreshes the attributes of its files too.
- Cached content and delayed writes. Only the remembered size limits a read, and a write is on the server at once.
- The NUL bytes that a descriptor for reading and writing can get in place of what another host has appended.
- That a deleted file can be opened by its old name while a host has it open, and ``.nfs`` files.
- ESTALE from reads and writes, which NFS 3 and other servers give for a deleted file.
- The locks of ``lockf`` and ``F_SETLK``. They belong to the process, so they never conflict here.
"""

from __future__ import annotations

import builtins
import contextlib
import contextvars
import errno as errors
import fcntl
import functools
import io
import os
import stat
import struct
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.simulators.nfs.caches import Caches, Node, StaleError, error

DEFAULT_HOST = "default"

LOCK = struct.Struct("hhqqi4x")
"""The argument of fcntl's locks: kind, whence, start, length and process."""

BYTES_PER_HOST = 2**48
"""Where locks are local, each host locks a range of the real file of its own."""

real = SimpleNamespace(**vars(os), open_file=io.open, flock=fcntl.flock, fcntl=fcntl.fcntl)


@dataclass(eq=False)
class _Place:
    """Where a path leads a host. ``folder`` is None for the root, and ``node`` is None for a missing name."""

    host: str
    path: str
    folder: Node | None
    name: str
    node: Node | None

    def existing(self):
        if self.node is None:
            raise error(errors.ENOENT)
        return self.node

    def by_name(self):
        """Return the real path of the name, whichever file has it now."""
        return f"{self.folder.path()}/{self.name}" if self.folder else self.node.path()


@dataclass(eq=False)
class _Opened:
    """A descriptor of an imitated file."""

    descriptor: int
    host: str
    path: str
    node: Node
    first_stat: os.stat_result


class _OutsideError(Exception):
    """A path is not below the root."""


class Imitation:
    """A context manager that imitates NFS below ``root``.

    ``locks`` is "shared", "local_flock" (as on GPFS) or "local" (as on Lustre with localflock).
    Without ``opening_refreshes`` (as with nocto or FUSE), only time ends a cache entry, and listings are cached too.
    A call comes from the host that ``host`` has set, else from the mount in its path, else from a default host.
    """

    def __init__(self, root, *, locks="shared", opening_refreshes=True):
        if locks not in ("shared", "local_flock", "local"):
            raise ValueError(f"Unknown kind of locks: {locks!r}")
        self.locks = locks
        self.opening_refreshes = opening_refreshes
        self._root = os.path.realpath(root)
        self._mounts = {f"{os.path.abspath(root)}/": DEFAULT_HOST, f"{self._root}/": DEFAULT_HOST}
        self._caches = Caches(self._root)
        self._host = contextvars.ContextVar("host", default=None)
        self._mutex = threading.RLock()
        self._patches = pytest.MonkeyPatch()
        self._failures = {}
        self._descriptors = {}
        self._flocks = {}
        self._lock_ranges = {}

    def mount(self, path):
        """Make a path at which the host with the path's name sees the root, and return it.

        It is a symbolic link, but looks like a folder, so ``resolve`` keeps the host.
        """
        real.symlink(self._root, path)
        self._mounts = self._mounts | {f"{os.path.abspath(path)}/": Path(path).name}
        return Path(path)

    @contextlib.contextmanager
    def host(self, name):
        """Let the calls of this thread come from a host. New asyncio tasks and ``asyncio.to_thread`` inherit it."""
        token = self._host.set(name)
        try:
            yield
        finally:
            self._host.reset(token)

    def advance(self, seconds):
        with self._mutex:
            self._caches.advanced += seconds

    def fail(self, text, seconds=float("inf"), errno=errors.EIO):
        """Let each access to a path that contains a text fail. Return a function that ends the failure early."""
        key = object()
        with self._mutex:
            self._failures[key] = (text, self._caches.now() + seconds, errno)

        def undo():
            with self._mutex:
                self._failures.pop(key, None)

        return undo

    def __enter__(self):
        with_paths = {
            "stat": self._stat,
            "lstat": functools.partial(self._stat, follow_symlinks=False),
            "open": self._open,
            "listdir": self._listdir,
            "scandir": self._scandir,
            "mkdir": self._mkdir,
            "link": self._link,
            "symlink": self._symlink,
            "readlink": self._readlink,
            "access": self._access,
        }
        with_paths |= {name: functools.partial(self._remove, name) for name in ("unlink", "remove", "rmdir")}
        with_paths |= dict.fromkeys(("rename", "replace"), self._rename)
        with_paths |= {name: functools.partial(self._change, name) for name in ("utime", "chmod", "truncate")}
        for name, imitated in with_paths.items():
            self._patches.setattr(os, name, self._with_path(getattr(os, name), imitated))
        for name in ("supports_dir_fd", "supports_fd", "supports_follow_symlinks"):  # shutil looks functions up there
            self._patches.setattr(os, name, {getattr(os, function.__name__) for function in getattr(os, name)})
        for module, name, imitated in (
            (os, "fstat", self._fstat),
            (os, "fsync", self._fsync),
            (os, "ftruncate", self._ftruncate),
            (os, "read", self._read),
            (os, "write", self._write),
            (fcntl, "flock", self._flock),
            (fcntl, "fcntl", self._fcntl),
        ):
            self._patches.setattr(module, name, self._with_descriptor(getattr(module, name), imitated))
        for module in (builtins, io):
            self._patches.setattr(module, "open", self._open_file)
        return self

    def __exit__(self, *_):
        self._patches.undo()
        self._descriptors.clear()

    # Paths

    def _with_path(self, original, imitated):
        @functools.wraps(original)
        def call(*arguments, **keywords):
            if not any(map(self._is_inside, (*arguments[:2], *keywords.values()))):
                return original(*arguments, **keywords)
            try:
                with self._mutex:
                    try:
                        return imitated(False, *arguments, **keywords)
                    except StaleError:  # Linux then looks up the whole path again
                        return imitated(True, *arguments, **keywords)
            except _OutsideError:
                return original(*arguments, **keywords)
            except StaleError:
                raise OSError(errors.ESTALE, os.strerror(errors.ESTALE), arguments[0]) from None
            except OSError as failure:
                if arguments and not isinstance(arguments[0], int):
                    failure.filename = os.fspath(arguments[0])
                raise

        return call

    def _is_inside(self, value):
        if isinstance(value, str | bytes | os.PathLike):
            return f"{os.path.abspath(os.fsdecode(value))}/".startswith(tuple(self._mounts))
        return type(value) is int and value in self._descriptors

    def _find(self, fresh, path, dir_fd=None, follow=True, host=None, links=0):
        """Follow a path through a host's caches."""
        host, path, node, names = self._start(path, dir_fd, host)
        self._check(path)
        folder, name = None, ""
        for number, name in enumerate(names, 1):
            if node is None:
                raise error(errors.ENOENT)
            folder, node = node, self._caches.look_up(host, node, name, fresh)
            if node and node.kind == stat.S_IFLNK and (follow or number < len(names)):
                if links == 40:
                    raise error(errors.ELOOP)
                target = os.path.join(folder.path(), real.readlink(node.path()), *names[number:])
                return self._find(fresh, target, None, follow, host, links + 1)
        return _Place(host, path, folder, name, node)

    def _start(self, path, dir_fd, host):
        """Return the host, the whole path, the node at which the path starts, and the names that follow."""
        if isinstance(path, int):
            path, dir_fd = ".", path
        path = os.path.normpath(os.fsdecode(path))
        if dir_fd is not None and not os.path.isabs(path):
            if (opened := self._opened(dir_fd)) is None or path.startswith(".."):
                raise _OutsideError
            return opened.host, f"{opened.path}/{path}", opened.node, [] if path == "." else path.split("/")
        path = os.path.abspath(path)
        for mount, owner in self._mounts.items():
            if f"{path}/".startswith(mount):
                rest = path[len(mount) :]
                return host or self._host.get() or owner, path, self._caches.root, rest.split("/") if rest else []
        raise _OutsideError

    def _check(self, path):
        for text, end, number in self._failures.values():
            if text in path and self._caches.now() < end:
                raise error(number)

    @contextlib.contextmanager
    def _changing(self, *places):
        """Let a host change names on the server, and learn of the result."""
        try:
            yield
        except (FileExistsError, FileNotFoundError):
            self._look_again(places)
            raise
        for place in places:
            if self.opening_refreshes and place.folder:
                self._caches.refresh(place.host, place.folder)
        self._look_again(places)

    def _look_again(self, places):
        for place in places:
            if place.folder:
                place.node = self._caches.look_up(place.host, place.folder, place.name, fresh=True)
            if place.node:
                self._caches.refresh(place.host, place.node)

    def _stat(self, fresh, path, *, dir_fd=None, follow_symlinks=True):
        place = self._find(fresh, path, dir_fd, follow_symlinks)
        return self._caches.attributes(place.host, place.existing()).old or real.lstat(place.node.path())

    def _access(self, fresh, path, mode, *, dir_fd=None, follow_symlinks=True, **keywords):
        try:
            return real.access(self._find(fresh, path, dir_fd, follow_symlinks).existing().path(), mode, **keywords)
        except OSError:
            return False

    def _readlink(self, fresh, path, *, dir_fd=None):
        return real.readlink(self._find(fresh, path, dir_fd, follow=False).existing().path())

    def _change(self, function, fresh, path, *arguments, dir_fd=None, **keywords):
        place = self._find(fresh, path, dir_fd, keywords.get("follow_symlinks", True))
        self._caches.before_change(place.host, place.existing())
        getattr(real, function)(place.node.path(), *arguments, **keywords)

    def _open(self, fresh, path, flags, mode=0o777, *, dir_fd=None):
        place = self._find(fresh, path, dir_fd, follow=not flags & (os.O_NOFOLLOW | os.O_EXCL))
        if flags & os.O_TMPFILE == os.O_TMPFILE:
            raise error(errors.EOPNOTSUPP)
        if flags & os.O_CREAT and (flags & os.O_EXCL or place.node is None):
            if place.folder and (hidden := self._caches.on_server(place.folder, place.name)):
                self._caches.before_change(place.host, hidden)
            with self._changing(place):
                descriptor = real.open(place.by_name(), flags, mode)
        else:
            path = place.existing().path()
            if self.opening_refreshes:
                self._caches.refresh(place.host, place.node)
            if flags & os.O_TRUNC or (flags & os.O_ACCMODE and self.opening_refreshes):
                self._caches.before_change(place.host, place.node)
            descriptor = real.open(path, flags, mode)
        self._descriptors[descriptor] = _Opened(descriptor, place.host, place.path, place.node, real.fstat(descriptor))
        return descriptor

    def _listing(self, fresh, path):
        place = self._find(fresh, path)
        if place.existing().kind != stat.S_IFDIR:
            raise error(errors.ENOTDIR)
        if self.opening_refreshes:
            self._caches.refresh(place.host, place.node)
        listing = self._caches.listing(place.host, place.node)
        return {os.fsencode(name): node for name, node in listing.items()} if isinstance(path, bytes) else listing

    def _listdir(self, fresh, path):
        return list(self._listing(fresh, path))

    def _scandir(self, fresh, path):
        return _Entries([_Entry(path, name, node.kind) for name, node in self._listing(fresh, path).items()])

    def _mkdir(self, fresh, path, mode=0o777, *, dir_fd=None):
        place = self._find(fresh, path, dir_fd, follow=False)
        with self._changing(place):
            real.mkdir(place.by_name(), mode)

    def _symlink(self, fresh, src, dst, target_is_directory=False, *, dir_fd=None):
        place = self._find(fresh, dst, dir_fd, follow=False)
        with self._changing(place):
            real.symlink(src, place.by_name())

    def _find_both(self, fresh, src, dst, src_dir_fd, dst_dir_fd):
        places = []
        for path, dir_fd in ((src, src_dir_fd), (dst, dst_dir_fd)):
            with contextlib.suppress(_OutsideError):
                places.append(self._find(fresh, path, dir_fd, follow=False))
        if not places:
            raise _OutsideError
        if len(places) == 1 or places[0].host != places[1].host:
            raise error(errors.EXDEV)
        return places

    def _link(self, fresh, src, dst, *, src_dir_fd=None, dst_dir_fd=None, follow_symlinks=True):
        source, target = self._find_both(fresh, src, dst, src_dir_fd, dst_dir_fd)
        self._caches.before_change(source.host, source.existing())
        with self._changing(target):
            real.link(source.node.path(), target.by_name())

    def _rename(self, fresh, src, dst, *, src_dir_fd=None, dst_dir_fd=None):
        source, target = self._find_both(fresh, src, dst, src_dir_fd, dst_dir_fd)
        source.existing()
        moved = self._about_to_lose_name(source)
        replaced = self._about_to_lose_name(target)
        with self._changing(source, target):
            real.rename(source.by_name(), target.by_name())
            if moved is not replaced:
                moved.links.append((target.folder, target.name))
                self._caches.remove(source.host, moved, source.folder, source.name)
                if replaced:
                    self._caches.remove(target.host, replaced, target.folder, target.name)

    def _remove(self, function, fresh, path, *, dir_fd=None):
        place = self._find(fresh, path, dir_fd, follow=False)
        place.existing()
        removed = self._about_to_lose_name(place)
        with self._changing(place):
            getattr(real, function)(place.by_name())
            self._caches.remove(place.host, removed, place.folder, place.name)

    def _about_to_lose_name(self, place):
        if place.folder is None:
            raise error(errors.EBUSY)
        if node := self._caches.on_server(place.folder, place.name):
            self._caches.before_change(place.host, node)
        return node

    # Open files

    def _opened(self, descriptor):
        """Return what is known of a descriptor, unless it has been closed since."""
        if opened := self._descriptors.get(descriptor):
            with contextlib.suppress(OSError):
                if os.path.samestat(real.fstat(descriptor), opened.first_stat):
                    return opened
        return None

    def _with_descriptor(self, original, imitated):
        @functools.wraps(original)
        def call(file, *arguments):
            opened = self._opened(file.fileno() if hasattr(file, "fileno") else file)
            if opened is None:
                return original(file, *arguments)
            with self._mutex:
                self._check(opened.path)
            return imitated(opened, *arguments)

        return call

    def _open_file(
        self, file, mode="r", buffering=-1, encoding=None, errors=None, newline=None, closefd=True, opener=None
    ):
        if not (self._opened(file) if isinstance(file, int) else self._is_inside(file)):
            return real.open_file(file, mode, buffering, encoding, errors, newline, closefd, opener)
        file = file if isinstance(file, int) else os.fspath(file)
        raw = _File(file, mode.replace("t", ""), closefd, opener or functools.partial(os.open, mode=0o666))
        if buffering == 0:
            return raw
        kind = io.BufferedRandom if "+" in mode else io.BufferedReader if "r" in mode else io.BufferedWriter
        buffered = kind(raw, buffering if buffering > 1 else io.DEFAULT_BUFFER_SIZE)
        if "b" in mode:
            return buffered
        text = io.TextIOWrapper(buffered, encoding, errors, newline, line_buffering=buffering == 1)
        text.mode = mode
        return text

    def _fstat(self, opened):
        with self._mutex:
            if old := self._caches.attributes(opened.host, opened.node).old:
                return old
            if opened.node.deleted_by not in (None, opened.host):
                raise error(errors.ESTALE)
            return real.fstat(opened.descriptor)

    def _fsync(self, opened):
        real.fsync(opened.descriptor)

    def _ftruncate(self, opened, size):
        with self._mutex:
            self._caches.before_change(opened.host, opened.node)
            real.ftruncate(opened.descriptor, size)

    def _read(self, opened, size):
        with self._mutex:
            if old := self._caches.attributes(opened.host, opened.node).old:
                size = min(size, max(0, old.st_size - os.lseek(opened.descriptor, 0, os.SEEK_CUR)))
            return real.read(opened.descriptor, size)

    def _write(self, opened, data):
        with self._mutex:
            old = self._caches.attributes(opened.host, opened.node).old
            self._caches.before_change(opened.host, opened.node)
            flags = real.fcntl(opened.descriptor, fcntl.F_GETFL)
            if old is None or not flags & os.O_APPEND:
                return real.write(opened.descriptor, data)
            real.fcntl(opened.descriptor, fcntl.F_SETFL, flags & ~os.O_APPEND)
            try:
                os.lseek(opened.descriptor, old.st_size, os.SEEK_SET)  # a host appends at the end that it knows
                return real.write(opened.descriptor, data)
            finally:
                real.fcntl(opened.descriptor, fcntl.F_SETFL, flags)

    # Locks

    def _flock(self, opened, operation):
        wanted = operation & ~fcntl.LOCK_NB
        if self.locks == "shared":  # NFS turns it into a lock on all bytes
            kind = {fcntl.LOCK_SH: fcntl.F_RDLCK, fcntl.LOCK_EX: fcntl.F_WRLCK, fcntl.LOCK_UN: fcntl.F_UNLCK}[wanted]
            command = fcntl.F_OFD_SETLK if operation & fcntl.LOCK_NB else fcntl.F_OFD_SETLKW
            self._fcntl(opened, command, LOCK.pack(kind, 0, 0, 0, 0))
            return
        while not self._try_local_flock(opened, wanted):
            if operation & fcntl.LOCK_NB:
                raise error(errors.EAGAIN)
            time.sleep(0.005)

    def _try_local_flock(self, opened, wanted):
        with self._mutex:
            self._flocks.pop(opened, None)
            self._flocks = {each: held for each, held in self._flocks.items() if self._opened(each.descriptor) is each}
            if wanted == fcntl.LOCK_UN:
                return True
            for holder, held in self._flocks.items():
                if holder.host == opened.host and holder.node is opened.node and fcntl.LOCK_EX in (held, wanted):
                    return False
            self._flocks[opened] = wanted
            return True

    def _fcntl(self, opened, command, argument=0):
        if command not in (fcntl.F_OFD_GETLK, fcntl.F_OFD_SETLK, fcntl.F_OFD_SETLKW):
            return real.fcntl(opened.descriptor, command, argument)
        if self.locks == "local":
            return self._local_fcntl(opened, command, argument)
        result = real.fcntl(opened.descriptor, command, argument)
        if command != fcntl.F_OFD_GETLK:
            with self._mutex:
                opened.node.attributes.pop(opened.host, None)
        return result

    def _local_fcntl(self, opened, command, argument):
        with self._mutex:
            shift = self._lock_ranges.setdefault(opened.host, len(self._lock_ranges) * BYTES_PER_HOST)
        kind, whence, start, length, process = LOCK.unpack(bytes(argument).ljust(LOCK.size, b"\0"))
        shifted = LOCK.pack(kind, whence, start + shift, length or BYTES_PER_HOST - start, process)
        kind, whence, start, length, process = LOCK.unpack(real.fcntl(opened.descriptor, command, shifted))
        start -= shift
        length = 0 if start + length == BYTES_PER_HOST else length
        return LOCK.pack(kind, whence, start, length, process)[: len(argument)]


class _File(io.FileIO):
    """A file that reads and writes through the functions of os, which the imitation replaces."""

    read = io.RawIOBase.read

    def readall(self):
        return b"".join(iter(lambda: os.read(self.fileno(), 2**16), b""))

    def readinto(self, buffer):
        view = memoryview(buffer).cast("B")
        data = os.read(self.fileno(), len(view))
        view[: len(data)] = data
        return len(data)

    def write(self, data):
        return os.write(self.fileno(), data)

    def truncate(self, size=None):
        size = self.tell() if size is None else size
        os.ftruncate(self.fileno(), size)
        return size


class _Entry:
    """Stands in for ``os.DirEntry``."""

    def __init__(self, folder, name, kind):
        self.name = name
        self.path = name if isinstance(folder, int) else os.path.join(folder, name)
        self._dir_fd = folder if isinstance(folder, int) else None
        self._kind = kind

    def __fspath__(self):
        return self.path

    def stat(self, *, follow_symlinks=True):
        return os.stat(self.path, dir_fd=self._dir_fd, follow_symlinks=follow_symlinks)

    def inode(self):
        return self.stat(follow_symlinks=False).st_ino

    def is_dir(self, *, follow_symlinks=True):
        return self._is(stat.S_IFDIR, follow_symlinks)

    def is_file(self, *, follow_symlinks=True):
        return self._is(stat.S_IFREG, follow_symlinks)

    def is_symlink(self):
        return self._kind == stat.S_IFLNK

    def is_junction(self):
        return False

    def _is(self, kind, follow_symlinks):
        if follow_symlinks and self.is_symlink():
            with contextlib.suppress(FileNotFoundError):
                return stat.S_IFMT(self.stat().st_mode) == kind
        return self._kind == kind


class _Entries(contextlib.AbstractContextManager):
    """Stands in for the result of ``os.scandir``."""

    def __init__(self, entries):
        self._entries = iter(entries)

    def __iter__(self):
        return self

    def __next__(self):
        return next(self._entries)

    def __exit__(self, *_):
        self.close()

    def close(self):
        self._entries = iter(())
