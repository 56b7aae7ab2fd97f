"""The findings of ``monarch-titan check --table`` as Markdown."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from monarch_titan.gpu_check.report import Finding

HEAD = "| test | what | measured | `plan` |\n|---|---|---|---|"

FOOT = (
    "`plan` has used the rates above. One host shows nothing about the network between hosts or about a shared file "
    "system: `monarch-titan check CONFIG` measures those."
)


def heading(host: Mapping[str, Any], date: str) -> str:
    """Return the line about the host, and the head of the table."""
    wanted = ("monarch-titan", "torch", "torchtitan", "torchft", "torchmonarch", "torchao", "triton")
    versions = host["versions"] | host["runtime"]
    names = ", ".join(f"{name} {versions[name]}" for name in (*wanted, *host["runtime"]) if versions.get(name))
    machine = f"{len(host['accelerators'])} GPUs, {host['system']}"
    return f"`monarch-titan check --table` on {date}: {machine}; {names}\n\n{HEAD}"


def lines(finding: Finding) -> str:
    """Return the rows of a finding: its message, and then its figures."""
    cells = [(f"**{finding.subject}**", f"{'**WRONG:** ' if finding.wrong else ''}{finding.message}", "", "")]
    for row in finding.rows:
        predicted = "" if row.predicted is None else _number(row.predicted)
        cells.append(("", row.name, f"{_number(row.value)} {row.unit}".strip(), predicted))
    return "\n".join(f"| {' | '.join(' '.join(cell.split()).replace('|', '/') for cell in each)} |" for each in cells)


def _number(value: float) -> str:
    if not math.isfinite(value):
        return "unknown"
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.3g}"
