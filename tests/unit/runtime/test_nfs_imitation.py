"""How two hosts see one folder. The tests with ``mounts`` pass on the imitation and on Linux's own NFS."""

import errno
import fcntl
import glob
import os
import shutil
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.simulators.nfs.imitation import LOCK, Imitation

pytest_plugins = ["tests.support.file_systems.mounts"]


def open_and_close(path):
    os.close(os.open(path, os.O_RDONLY))


def look(*paths):
    """Fill a host's caches."""
    for path in paths * 2:  # the first look may itself refresh the folder
        path.exists()
    time.sleep(0.012)  # the server tells changes apart by a clock that ticks every 4 ms


def append(path, text):
    with path.open("a") as file:
        file.write(text)


def replace(path, text):
    path.with_name("draft").write_text(text)
    path.with_name("draft").replace(path)


@pytest.fixture
def missing(mounts):
    """Two hosts' paths of a name that the first has found missing."""
    look(mounts.a / "x")
    return mounts.a / "x", mounts.b / "x"


@pytest.fixture
def file(mounts):
    """Two hosts' paths of a file that the first has seen."""
    (mounts.b / "x").write_text("old")
    look(mounts.a / "x")
    return mounts.a / "x", mounts.b / "x"


@pytest.fixture
def folder(mounts):
    """Two hosts' paths of a folder that the first has seen, with its file."""
    (mounts.b / "x").mkdir()
    (mounts.b / "x/file").write_text("old")
    look(mounts.a / "x/file")
    return mounts.a / "x", mounts.b / "x"


CURES = {
    "open": open_and_close,
    "list": lambda folder: list(folder.iterdir()),
    "change": lambda folder: (folder / "other").touch(),
}


@pytest.mark.parametrize("cure", CURES)
def test_missing_name_stays_missing_until_its_folder_is_used(missing, cure):
    a, b = missing
    b.write_text("new")
    assert not a.exists()
    for call in (a.read_text, a.unlink, lambda: a.open("r+b"), lambda: a.rename(a.with_name("y"))):
        with pytest.raises(FileNotFoundError):
            call()
    CURES[cure](a.parent)
    assert a.read_text() == "new"


def test_missing_folder_hides_what_is_in_it(missing):
    a, b = missing
    b.mkdir()
    (b / "file").touch()
    assert not (a / "file").exists()
    with pytest.raises(FileNotFoundError):
        (a / "own").touch()
    a.mkdir(exist_ok=True)
    assert (a / "file").exists()


def test_exclusive_creation_asks_the_server(missing):
    a, b = missing
    b.write_text("new")
    with pytest.raises(FileExistsError):
        a.open("x")
    assert a.exists()


def test_appending_finds_a_file_that_seems_missing(missing):
    a, b = missing
    b.write_text("new")
    append(a, " more")
    assert b.read_text() == "new more"


@pytest.mark.parametrize("call", ["read", "update", "link", "unlink"])
def test_deleted_file_exists_until_it_is_used(file, call):
    a, b = file
    b.unlink()
    assert a.stat().st_size == 3
    calls = {
        "read": a.read_text,
        "update": lambda: a.open("r+b"),
        "link": lambda: os.link(a, a.with_name("y")),
        "unlink": a.unlink,
    }
    with pytest.raises(FileNotFoundError):
        calls[call]()
    assert not a.exists()


def test_renamed_file_is_still_reached_by_its_old_name(file):
    a, b = file
    moved = b.rename(b.with_name("y"))
    assert a.read_text() == "old"
    append(a, " more")
    assert moved.read_text() == "old more"
    with pytest.raises(FileNotFoundError):
        a.unlink()
    assert not a.exists()


def test_replaced_file_has_its_old_size_and_its_new_content(file):
    a, b = file
    replace(b, "newer")
    assert a.stat().st_size == 3
    assert a.read_text() == "newer"
    assert a.stat().st_size == 5


def test_replaced_file_that_has_another_link_keeps_its_old_content(file):
    a, b = file
    os.link(b, b.with_name("kept"))
    replace(b, "newer")
    assert a.read_text() == "old"
    open_and_close(a.parent)
    assert a.read_text() == "newer"


@pytest.mark.parametrize("cure", CURES)
@pytest.mark.parametrize("change", ["delete", "rename"])
def test_using_the_folder_shows_that_a_name_is_gone(file, change, cure):
    a, b = file
    if change == "delete":
        b.unlink()
    else:
        b.rename(b.with_name("y"))
    assert a.exists()
    CURES[cure](a.parent)
    assert not a.exists()


def test_deleted_folder_exists_but_takes_no_file(folder):
    a, b = folder
    shutil.rmtree(b)
    assert a.is_dir()
    assert (a / "file").exists()
    with pytest.raises(FileNotFoundError):
        (a / "own").touch()


def test_deleted_folder_can_be_made_again(folder):
    a, b = folder
    shutil.rmtree(b)
    a.mkdir(exist_ok=True)
    assert os.listdir(b.parent) == ["x"]


def test_folder_that_was_deleted_and_made_anew_is_found(folder):
    a, b = folder
    shutil.rmtree(b)
    b.mkdir()
    (a / "own").touch()
    assert os.listdir(b) == ["own"]


@pytest.mark.parametrize("cure", ["open", "mkdir"])
def test_folder_that_was_moved_aside_still_gets_the_writes(folder, cure):
    a, b = folder
    aside = b.rename(b.with_name("aside"))
    b.mkdir()
    (b / "file").write_text("newer")
    open_and_close(a)
    assert (a / "file").read_text() == "old"
    (a / "own").touch()
    os.link(a / "own", a / "link")
    (a / "inner").mkdir(parents=True, exist_ok=True)
    (a / "file").unlink()
    assert sorted(os.listdir(aside)) == sorted(os.listdir(a)) == ["inner", "link", "own"]
    if cure == "open":
        open_and_close(a.parent)
    else:
        a.mkdir(exist_ok=True)
    assert (a / "file").read_text() == "newer"


@pytest.mark.parametrize("mode", ["w", "a"])
def test_size_is_old_until_the_file_itself_is_opened(file, mode):
    a, b = file
    with b.open(mode) as written:
        written.write("newer")
    open_and_close(a.parent)
    assert a.stat().st_size == 3
    assert a.read_text().endswith("newer")
    assert a.stat().st_size == b.stat().st_size


def test_host_sees_its_own_changes_at_once(file):
    a, _ = file
    append(a, " more")
    assert a.stat().st_size == 8
    a.unlink()
    assert not a.exists()


def test_open_file_shows_what_was_appended_only_later(mounts, file):
    a, b = file
    with a.open("rb") as kept:
        append(b, " more")
        assert kept.read() == b"old"
        mounts.wait(3.2)
        assert kept.read() == b" more"


def test_appending_to_an_open_file_overwrites_what_another_host_has_appended(file):
    a, b = file
    with a.open("a") as kept:
        append(b, "bbb")
        kept.write("a")
    assert b.read_text() == "oldabb"


def test_open_file_that_was_deleted_is_readable_but_stale(mounts, file):
    a, b = file
    with a.open("rb") as kept:
        b.unlink()
        mounts.wait(3.2)
        assert os.read(kept.fileno(), 9) == b"old"
        with pytest.raises(OSError, match=os.strerror(errno.ESTALE)):
            for _ in range(2):  # Linux may answer the first from the reply that tells it of the deletion
                os.fstat(kept.fileno())


def test_listing_is_fresh(folder):
    a, b = folder
    assert os.listdir(a) == ["file"]
    look(a / "new")
    (b / "file").rename(b / "new")
    assert [path.name for path in a.glob("*")] == ["new"]
    assert glob.glob(f"{a}/*") == [f"{a}/new"]


@pytest.mark.slow
def test_sizes_expire_after_3_seconds_and_names_after_30(mounts, file):
    a, b = file
    look(a.with_name("new"))
    append(b, " more")
    b.with_name("new").touch()
    mounts.wait(4)
    assert a.stat().st_size == 8
    assert not a.with_name("new").exists()
    mounts.wait(27)
    assert a.with_name("new").exists()


def test_standard_library_works_on_a_mount(folder):
    a, b = folder
    (a / "link").symlink_to("file")
    copy = shutil.copytree(a, a.with_name("copy"), symlinks=True)
    assert (copy / "link").resolve() == copy / "file"
    with tempfile.NamedTemporaryFile("w+", encoding="utf-8", dir=copy) as temporary:
        temporary.write("text")
        temporary.truncate(2)
        temporary.seek(0)
        assert temporary.read() == "te"
    assert [(top, sorted(names)) for top, _, names in os.walk(copy)] == [(str(copy), ["file", "link"])]
    with pytest.raises(OSError, match=os.strerror(errno.EXDEV)):
        os.rename(copy / "file", b / "moved")
    shutil.rmtree(copy)
    assert os.listdir(b.parent) == ["x"]


def take(file, kind):
    """Return whether an exclusive lock was free."""
    try:
        if kind == "flock":
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        else:
            fcntl.fcntl(file, fcntl.F_OFD_SETLK, LOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0))
    except BlockingIOError:
        return False
    return True


def is_locked(path):
    with path.open("rb") as file:
        answer = fcntl.fcntl(file, fcntl.F_OFD_GETLK, LOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0))
    return LOCK.unpack(answer)[0] != fcntl.F_UNLCK


@pytest.mark.parametrize("first", ["flock", "ofd"])
@pytest.mark.parametrize("second", ["flock", "ofd"])
def test_lock_of_either_kind_excludes_the_other_host(file, first, second):
    a, b = file
    with b.open("r+b") as other:
        with a.open("r+b") as holder:
            assert take(holder, first)
            assert is_locked(b)
            assert not take(other, second)
        assert not is_locked(b)
        assert take(other, second)


def test_exclusive_flock_needs_a_file_that_is_open_for_writing(file):
    with file[0].open("rb") as reader, pytest.raises(OSError, match=os.strerror(errno.EBADF)):
        take(reader, "flock")


# What only the imitation offers


@pytest.fixture
def imitate(tmp_path):
    """Return a function that prepares an imitation with options, and returns it and two hosts' paths of one name."""

    def imitate(**options):
        (tmp_path / "server").mkdir()
        imitation = Imitation(tmp_path / "server", **options)
        return imitation, imitation.mount(tmp_path / "a") / "x", imitation.mount(tmp_path / "b") / "x"

    return imitate


@pytest.mark.parametrize(
    ("locks", "kind", "seen"),
    [("local_flock", "flock", False), ("local_flock", "ofd", True), ("local", "flock", False), ("local", "ofd", False)],
)
def test_local_lock_excludes_only_its_own_host(imitate, locks, kind, seen):
    imitation, a, b = imitate(locks=locks)
    with imitation, a.open("wb") as neighbour:
        with a.open("wb") as holder, b.open("wb") as other:
            assert take(holder, kind)
            assert not take(neighbour, kind)
            assert is_locked(b) == seen
            assert take(other, kind) != seen
        assert take(neighbour, kind)


def test_only_time_refreshes_where_opening_does_not(imitate):
    imitation, a, b = imitate(opening_refreshes=False)
    with imitation:
        assert not a.exists()
        assert os.listdir(a.parent) == []
        b.touch()
        a.with_name("own").touch()
        open_and_close(a.parent)
        assert os.listdir(a.parent) == ["own"]
        assert not a.exists()
        imitation.advance(30)
        assert sorted(os.listdir(a.parent)) == ["own", "x"]


def test_failure_lasts_for_its_time_or_until_it_is_undone(imitate):
    imitation, a, _ = imitate()
    with imitation, a.open("wb", buffering=0) as kept:
        imitation.fail("/a/x", seconds=60)
        for call in (a.stat, a.read_text, a.unlink, lambda: kept.write(b"text")):
            with pytest.raises(OSError, match=os.strerror(errno.EIO)):
                call()
        a.with_name("other").touch()
        imitation.advance(60)
        undo = imitation.fail("/a/x", errno=errno.EACCES)
        with pytest.raises(PermissionError):
            a.read_text()
        undo()
        assert a.read_text() == ""


def test_host_that_a_thread_sets_counts_before_the_mount(imitate):
    imitation, a, _ = imitate()
    with imitation, ThreadPoolExecutor(1) as other_thread:
        assert not a.exists()
        with imitation.host("c"):
            a.touch()
            assert a.exists()
            assert not other_thread.submit(a.exists).result()
        assert not a.exists()
    assert a.exists()
