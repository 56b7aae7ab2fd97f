"""The benchmark of a published model counts all memory of a run."""

import os

import psutil
import pytest

from monarch_titan import upstream
from tests.bench.published_model import memory_of


def test_memory_file_that_no_process_maps_counts_once():
    before = memory_of([psutil.Process()])
    with open(upstream.memfd_create("slot"), "wb") as file, open(os.dup(file.fileno()), "wb"):
        os.posix_fallocate(file.fileno(), 0, 2**28)
        assert memory_of([psutil.Process()]) - before == pytest.approx(2**28, rel=0.2)
