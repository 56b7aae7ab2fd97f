"""The tests of two hosts, on Linux's own NFS with its default caches. They also hold the imitation to it."""

import re

import pytest

from tests.support.file_systems.real_nfs import pytest_on_nfs

pytestmark = pytest.mark.integration


CONTRACT = "tests/unit/runtime/test_nfs_imitation.py"


def test_hosts_meet_on_real_nfs_as_on_its_imitation(tmp_path):
    code, output = pytest_on_nfs(
        ["tests/unit/checkpoints/test_two_hosts.py", CONTRACT, "-m", "not slow"], tmp_path, 360
    )
    failed = re.findall(r"^(?:FAILED|ERROR) (\S+)", output, re.MULTILINE)
    assert re.search(r"\b[5-9]\d passed", output), output
    if failed and all(name.startswith(CONTRACT) for name in failed):
        # These tests expect a stale view, and on a busy machine a cache may expire before they look.
        code, output = pytest_on_nfs(failed, tmp_path, 180)
    assert code == 0, output
