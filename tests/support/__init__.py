"""Code that several tests or benchmarks share.

``runs`` starts and watches real runs, ``in_trainers`` is loaded by their trainers, ``clusters`` sets up hosts and
schedulers, and ``programs`` run as processes of their own. ``threads`` trains whole replicas within a test's process.
``parity`` has projects that extend TorchTitan. ``kernels`` and ``nccl`` serve the tests of those names,
and ``comparisons`` runs on two releases of TorchTitan. ``titan.py`` has what differs between the releases.
"""

import os
from pathlib import Path

ROOT = Path(__file__).parents[2]
"""The repository."""

REAL_GPU = "MONARCH_TITAN_TEST_GPU"
"""Variable with which ``make test-gpu`` lets the tests see this host's GPUs."""

RELEASED_RUNS = {version: ROOT / "tests/support/released" / f"titan{version}" for version in (3, 4, 5)}
"""Version of TorchTitan -> the folder with archives of runs that released commits have written."""


def python_with(minor):
    """Return the Python with another release of TorchTitan, which the Makefile names. Skip the test without it."""
    import pytest  # the trainers of a test import this package too

    python = os.environ.get(f"MONARCH_TITAN_PYTHON{minor}", "")
    if not os.path.exists(python):
        pytest.skip(f"needs the environment of TorchTitan 0.{minor}: make environments")
    return python
