"""Formats the losses, times and causes that all views show."""

from __future__ import annotations

import math
import re


def first_line(text: str) -> str:
    """Return the most informative line of a cause: the last of a traceback, else the first; empty if there is none."""
    lines = [line.strip() for line in text.splitlines() if line.strip()] or [""]
    return lines[-1] if lines[0].startswith("Traceback") else lines[0]


def loss_text(loss: float) -> str:
    """Format a loss with four decimals, or in scientific notation if it would not fit the column."""
    return f"{loss:.4f}" if abs(loss) < 1000 or not math.isfinite(loss) else f"{loss:.2e}"


def loss_at(loss_step: int, loss: float, step: int) -> str:
    """Format a loss as ``loss 5.0000``, adding ``loss_step`` if that differs from ``step``."""
    return f"loss {loss_text(loss)}" + ("" if loss_step == step else f" at step {loss_step}")


def spaced(job: str) -> str:
    """Turn a job's name, such as ``replica2``, into ``replica 2``."""
    return re.sub(r"(?<=[a-z])(?=\d+$)", " ", job)


def duration(seconds: float) -> str:
    """Format a time in the largest unit of which it has two, such as ``6 hours``."""
    for unit, size in (("days", 86400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * size:
            return f"{round(seconds / size, 1):g} {unit}"
    return f"{max(0.0, seconds):.0f} s"
