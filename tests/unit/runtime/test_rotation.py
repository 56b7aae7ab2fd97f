"""Logs stay within their limit, whichever process writes to them."""

import subprocess
import sys

from monarch_titan.runtime.rotation import rotate_shared

WITH_A_WORKER = """
import os, pathlib, sys
from monarch_titan.runtime.rotation import RotatedLog

result = os.dup(1)
log = RotatedLog(pathlib.Path(sys.argv[1]), 100)
of_worker = os.dup(1)
for _ in range(1000):
    os.write(1, b"rank\\n")
    os.write(of_worker, b"worker\\n")
    log.rotate_if_large()
os.write(result, f"{os.fstat(of_worker).st_size} {len(os.listdir('/proc/self/fd'))}".encode())
"""


def test_file_that_a_worker_has_inherited_stays_small_after_its_deletion(tmp_path):
    printed = subprocess.check_output([sys.executable, "-c", WITH_A_WORKER, tmp_path / "rank.log"], timeout=60)
    size, descriptors = map(int, printed.split())
    assert size < 250 and descriptors < 12


def test_shared_log_keeps_its_newest_lines_and_its_writer(tmp_path):
    log = tmp_path / "host.log"
    with log.open("a") as writer:
        for number in range(9):
            print(number, file=writer, flush=True)
            rotate_shared(log, 4)
    found = {file.name: file.read_text() for file in tmp_path.iterdir()}
    assert found == {"host.log": "8\n", "host.log.1": "6\n7\n", "host.log.2": "4\n5\n"}
