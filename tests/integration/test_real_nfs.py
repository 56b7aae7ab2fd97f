"""The tests of two hosts, on Linux's own NFS with its default caches. They also hold the imitation to it."""

import re

import pytest

from tests.support.file_systems.real_nfs import pytest_on_nfs

pytestmark = pytest.mark.integration


@pytest.mark.ci(3)
def test_hosts_meet_on_real_nfs_as_on_its_imitation(tmp_path):
    files = ["tests/unit/checkpoints/test_two_hosts.py", "tests/unit/runtime/test_nfs_imitation.py"]
    code, output = pytest_on_nfs([*files, "-m", "not slow"], tmp_path, 540)
    assert code == 0, output
    assert int(re.search(r"(\d+) passed", output)[1]) >= 50, output
