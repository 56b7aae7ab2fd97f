"""Code that several tests or benchmarks share.

``runs`` starts and watches real runs, ``in_trainers`` is loaded by their trainers, ``clusters`` sets up hosts and
schedulers, and ``programs`` run as processes of their own. ``threads`` trains whole replicas within a test's process.
``parity`` has projects that extend TorchTitan. ``kernels``, ``nccl`` and ``titan4`` serve the tests of those names.
"""

from pathlib import Path

ROOT = Path(__file__).parents[2]
"""The repository."""

RELEASED_RUNS = {version: ROOT / "tests/support/released" / f"titan{version}" for version in (3, 4)}
"""Version of TorchTitan -> the folder with archives of runs that released commits have written."""
