"""The fixture ``mounts``: one folder as two hosts see it.

A test file gets it with ``pytest_plugins = ["tests.support.file_systems.mounts"]``.
"""

import os
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.simulators.nfs.imitation import Imitation
from tests.support.file_systems.real_nfs import MOUNTS


@dataclass(frozen=True)
class Mounts:
    a: Path
    b: Path
    imitation: Imitation | None = None
    """None on real NFS."""

    def wait(self, seconds):
        """Let time pass for the caches."""
        if self.imitation:
            self.imitation.advance(seconds)
        else:
            time.sleep(seconds)


@pytest.fixture
def mounts(tmp_path):
    """A new empty folder on real NFS in the guest of ``pytest_on_nfs``, and on the imitation elsewhere."""
    if place := os.environ.get(MOUNTS):
        a = Path(tempfile.mkdtemp(dir=Path(place, "a")))
        yield Mounts(a, Path(place, "b", a.name))
        return
    (tmp_path / "server").mkdir()
    with Imitation(tmp_path / "server") as imitation:
        yield Mounts(imitation.mount(tmp_path / "a"), imitation.mount(tmp_path / "b"), imitation)
