"""The findings of ``monarch-titan check``: as lines, as the Markdown of ``--table``, and in the report file."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, TextIO

from monarch_titan.errors import ConfigError, one_line
from monarch_titan.gpu_check.probe_process import NotFinished, ProbeFailed

TABLE_HEAD = "| test | what | measured | `plan` |\n|---|---|---|---|"

TABLE_FOOT = (
    "`plan` has used the rates above. One host shows nothing about the network between hosts or about a shared file "
    "system: `monarch-titan check CONFIG` measures those."
)


class TableRow(NamedTuple):
    """One measured value of ``--table``."""

    name: str
    value: float
    unit: str
    predicted: float | None = None
    """The value that ``plan`` assumes or predicts, if it has one."""


@dataclass(frozen=True, kw_only=True, slots=True)
class CheckFinding:
    """The result of one test."""

    subject: str
    message: str
    wrong: bool = False
    note: bool = False
    """Whether it names a fault that the package works around. The check still passes."""
    finished: bool = True
    figures: dict[str, Any] = field(default_factory=dict)
    rows: list[TableRow] = field(default_factory=list)
    rates: dict[str, float] = field(default_factory=dict)
    """Measured values of ``estimate.rates.HardwareRates``."""

    def line(self, width: int = 11) -> str:
        """Return the finding as a row of a table whose subjects have this width."""
        status = "WRONG" if self.wrong else "NOTE" if self.note else "ok"
        return f"{self.subject:<{width}} {status:<7}{self.message}"

    def to_json(self) -> dict[str, Any]:
        """Return the finding's entry in the report."""
        figures = self.figures | {row.name: row.value for row in self.rows if math.isfinite(row.value)}
        return {"subject": self.subject, "said": self.message, "wrong": self.wrong, "figures": figures}


def guarded(subject: str, test: Callable[[], CheckFinding]) -> CheckFinding:
    """Return the finding of a test, or its error as one, so that the later tests still run."""
    try:
        return test()
    except NotFinished as error:
        return CheckFinding(subject=subject, note=True, finished=False, message=str(error))
    except Exception as error:  # noqa: BLE001 (an untried GPU can surprise in any way)
        return CheckFinding(
            subject=subject, wrong=True, message=str(error) if isinstance(error, ProbeFailed) else one_line(error)
        )


def slowest_rates(findings: Iterable[CheckFinding]) -> dict[str, float]:
    """Return the minimum of each rate over the tests that passed. The slowest GPU sets the pace of a replica."""
    rates: dict[str, float] = {}
    for name, rate in (pair for finding in findings if not finding.wrong for pair in finding.rates.items()):
        rates[name] = min(rate, rates.get(name, rate))
    return rates


def report_of(findings: list[CheckFinding]) -> dict[str, Any]:
    """Return the findings as JSON values, with the rates that ``plan --rates`` reads."""
    return {"findings": [finding.to_json() for finding in findings], "rates": slowest_rates(findings)}


def new_report(path: Path | None) -> TextIO:
    """Create the report file, by default in the working directory. Raises ConfigError if that fails or it exists."""
    path = path or Path(time.strftime("monarch-titan-check-%Y%m%d-%H%M%S.json"))
    try:
        return path.open("x", encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"--output must be a new file, got {str(path)!r}: {error.strerror}.") from error


def verdict(findings: list[CheckFinding]) -> str:
    """Summarize the findings."""
    wrong = sum(finding.wrong for finding in findings)
    if wrong:
        return f"{wrong} of {len(findings)} checks failed"
    unfinished = sum(not finding.finished for finding in findings)
    return f"no check failed, but {unfinished} of {len(findings)} did not finish" if unfinished else "all checks passed"


def table_heading(host: Mapping[str, Any], date: str) -> str:
    """Return the line about the host, and the head of the Markdown table."""
    wanted = ("monarch-titan", "torch", "torchtitan", "torchft", "torchmonarch", "torchao", "triton")
    versions = host["versions"] | host["runtime"]
    names = ", ".join(f"{name} {versions[name]}" for name in (*wanted, *host["runtime"]) if versions.get(name))
    machine = f"{len(host['accelerators'])} GPUs, {host['system']}"
    return f"`monarch-titan check --table` on {date}: {machine}; {names}\n\n{TABLE_HEAD}"


def table_lines(finding: CheckFinding) -> str:
    """Return the Markdown rows of a finding: its message, and then its measured values."""
    cells = [(f"**{finding.subject}**", f"{'**WRONG:** ' if finding.wrong else ''}{finding.message}", "", "")]
    for row in finding.rows:
        predicted = "" if row.predicted is None else _number(row.predicted)
        cells.append(("", row.name, f"{_number(row.value)} {row.unit}".strip(), predicted))
    return "\n".join(f"| {' | '.join(' '.join(cell.split()).replace('|', '/') for cell in each)} |" for each in cells)


def _number(value: float) -> str:
    if not math.isfinite(value):
        return "unknown"
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.3g}"
