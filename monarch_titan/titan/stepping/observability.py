"""Patches of TorchTitan's structured log and profiler, for a rank that runs for weeks and restarts."""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

from torchtitan.observability.structured_logger import jsonl_handler

from monarch_titan.runtime.rotation import OLDER
from monarch_titan.titan.compat import advance_profiler, owner
from monarch_titan.titan.contract import TrainerConfig


class _LimitedHandler(jsonl_handler.TraceJsonlHandler):
    """Begins a new file at ``max_bytes``, and deletes the rank's oldest files, also those of its earlier processes."""

    max_bytes: int

    def __init__(self, rank: int, source: str, output_dir: str) -> None:
        super().__init__(rank, source, output_dir)
        self._path = Path(self.baseFilename)
        self._pattern = f"{source}.global_rank_{rank}.*.jsonl"
        self._numbers = itertools.count(1)
        with contextlib.suppress(OSError):
            self._delete_oldest()

    def emit(self, record: logging.LogRecord) -> None:
        super().emit(record)
        with contextlib.suppress(OSError):
            if (full := self.stream) is not None and full.tell() >= self.max_bytes:
                following = self._path.with_suffix(f".{next(self._numbers)}.jsonl")
                self.stream = following.open("a", encoding="utf-8")
                full.close()
                self._delete_oldest()

    def _delete_oldest(self) -> None:
        newer_bytes = 0
        for file in sorted(self._path.parent.glob(self._pattern), key=lambda file: -file.stat().st_mtime_ns):
            size = file.stat().st_size
            if size and newer_bytes >= OLDER * self.max_bytes:
                file.unlink()
            newer_bytes += size


def limit_structured_log(max_bytes: int) -> None:
    """Limit the structured log, which grows by 15 kB per rank and step. Call this before the log starts."""
    _LimitedHandler.max_bytes = max_bytes
    jsonl_handler.TraceJsonlHandler = _LimitedHandler  # type: ignore[misc]


def number_traces_by(last_step: Callable[[], int], config: TrainerConfig) -> None:
    """Let the profiler catch up with a replica that has healed or skipped steps.

    It counts the steps of its process, and would overwrite the traces of the earlier steps with those numbers.
    """
    kind = owner(type(config.profiler))
    if (step := getattr(kind, "step", None)) is None:  # a user's own profiler
        return

    @functools.wraps(step)
    def catch_up_and_step(profiler: Any, *arguments: Any, **keywords: Any) -> Any:
        advance_profiler(profiler, last_step() - 1)
        return step(profiler, *arguments, **keywords)

    kind.step = catch_up_and_step
