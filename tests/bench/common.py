"""Runs to measure, and how the figures are written down: as tables in Markdown, and beside them as JSON."""

from __future__ import annotations

import json
import os
import platform
import statistics
import subprocess
import sys
from collections.abc import Sequence
from datetime import date
from pathlib import Path
from typing import Any, TypeVar

import psutil
import torch

from monarch_titan.control.events import Event, from_json

E = TypeVar("E", bound=Event)
ENVIRONMENT = {**os.environ, "OMP_NUM_THREADS": "1"}
FIGURES = Path("outputs/bench")
"""Where the JSON goes, a file for each module here."""


def machine() -> str:
    """The machine in one line."""
    cpu = next((line.partition(":")[2].strip() for line in _lines("/proc/cpuinfo") if "model name" in line), "CPU")
    memory, gpu = psutil.virtual_memory().total / 2**30, "no GPU"
    if torch.cuda.is_available():
        gpu = torch.cuda.get_device_name()
    return (
        f"{os.cpu_count()} cores of {cpu}, {memory:.0f} GiB, {gpu}; Python {platform.python_version()}, "
        f"torch {torch.__version__}, {date.today()}"
    )


def _lines(path: str) -> list[str]:
    return Path(path).read_text(encoding="utf-8").splitlines()


def events(folder: Path, kind: type[E]) -> list[E]:
    """All events of one kind that a run has left."""
    return [event for event in map(from_json, _lines(str(folder / "events.jsonl"))) if isinstance(event, kind)]


def monarch(config: Path, folder: Path, overrides: Sequence[str], *, verb: str = "train", timeout: float = 300) -> None:
    """Run ``monarch-titan`` to its end. Raises CalledProcessError with what it printed when it fails."""
    given = [str(config)] if verb == "train" else []
    run([sys.executable, "-m", "monarch_titan", verb, *given, f"dump_folder={folder}", *overrides], timeout)


def run(command: Sequence[str], timeout: float) -> str:
    """Run a command to its end and return what it printed."""
    done = subprocess.run(
        command, env=ENVIRONMENT, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout, check=False
    )
    if done.returncode:
        print(done.stdout[-3000:], done.stderr[-3000:], file=sys.stderr)
        done.check_returncode()
    return done.stdout + done.stderr


class Spread(str):
    """Median and range of some values, for people; it keeps the values."""

    values: tuple[float, ...]

    def __new__(cls, values: Sequence[float], digits: int) -> Spread:
        text = f"{statistics.median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"
        new = super().__new__(cls, text)
        new.values = tuple(values)
        return new


def spread(values: Sequence[float], digits: int = 1) -> Spread:
    return Spread(values, digits)


class Tables:
    """What one module measures, in the order in which it does: a row is printed and in the file as soon as it is known.

    Args:
        name: of the module, as its ``__spec__`` gives it.
    """

    def __init__(self, name: str) -> None:
        self._path = FIGURES / f"{name.rpartition('.')[2]}.json"
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._tables: list[dict[str, Any]] = []
        print(machine(), flush=True)

    def begin(self, *columns: str, title: str = "") -> None:
        """The next rows are of another table."""
        self._tables.append({"title": title, "columns": columns, "rows": []})
        print(f"\n{title}\n" if title else "")
        print(f"| {' | '.join(columns)} |")
        print("|---" * len(columns) + "|", flush=True)

    def row(self, *cells: object) -> None:
        """Cells are words, numbers or, as ``spread`` gives them, both."""
        table = self._tables[-1]
        assert len(cells) == len(table["columns"]), cells
        table["rows"].append([_plain(cell) for cell in cells])
        text = json.dumps({"machine": machine(), "tables": self._tables}, indent=1, ensure_ascii=False)
        self._path.write_text(text + "\n", encoding="utf-8")
        print(f"| {' | '.join(f'{cell:,}' if isinstance(cell, int) else str(cell) for cell in cells)} |", flush=True)


def _plain(cell: object) -> object:
    if isinstance(cell, Spread):
        return {"median": statistics.median(cell.values), "least": min(cell.values), "most": max(cell.values)}
    return cell
