"""Code that several tests or benchmarks share.

``runs`` starts and watches real runs, ``in_trainers`` is loaded by their trainers, ``clusters`` sets up hosts and
schedulers, and ``programs`` run as processes of their own.
"""

from pathlib import Path

ROOT = Path(__file__).parents[2]
"""The repository."""
