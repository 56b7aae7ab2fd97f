"""The findings of ``monarch-titan check``, and its report file."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, TextIO

from monarch_titan.errors import ConfigError, one_line
from monarch_titan.gpu_check.probe_process import ProbeFailed


class Row(NamedTuple):
    """One figure of ``--table``."""

    name: str
    value: float
    unit: str
    predicted: float | None = None
    """The value that ``plan`` assumes or predicts, if it has one."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Finding:
    """The result of one test."""

    subject: str
    message: str
    wrong: bool = False
    figures: dict[str, Any] = field(default_factory=dict)
    rows: list[Row] = field(default_factory=list)
    rates: dict[str, float] = field(default_factory=dict)
    """Measured values of ``estimate.rates.Rates``."""

    def line(self, width: int = 11) -> str:
        """Return the finding as a row of a table whose subjects have this width."""
        return f"{self.subject:<{width}} {'WRONG' if self.wrong else 'ok':<7}{self.message}"

    def to_json(self) -> dict[str, Any]:
        """Return the finding's entry in the report."""
        figures = self.figures | {row.name: row.value for row in self.rows if math.isfinite(row.value)}
        return {"subject": self.subject, "said": self.message, "wrong": self.wrong, "figures": figures}


def guarded(subject: str, test: Callable[[], Finding]) -> Finding:
    """Return the finding of a test, or its error as one, so that the later tests still run."""
    try:
        return test()
    except Exception as error:  # noqa: BLE001 (an untried GPU can surprise in any way)
        return Finding(
            subject=subject, wrong=True, message=str(error) if isinstance(error, ProbeFailed) else one_line(error)
        )


def slowest_rates(findings: Iterable[Finding]) -> dict[str, float]:
    """Return the rates of all findings that are right. The slowest GPU sets the pace of a replica."""
    rates: dict[str, float] = {}
    for name, rate in (pair for finding in findings if not finding.wrong for pair in finding.rates.items()):
        rates[name] = min(rate, rates.get(name, rate))
    return rates


def report_of(findings: list[Finding]) -> dict[str, Any]:
    """Return the findings as JSON values, with the rates that ``plan --rates`` reads."""
    return {"findings": [finding.to_json() for finding in findings], "rates": slowest_rates(findings)}


def new_report(path: Path | None) -> TextIO:
    """Create the report file, by default in the working directory. Raises ConfigError if that fails or it exists."""
    path = path or Path(time.strftime("monarch-titan-check-%Y%m%d-%H%M%S.json"))
    try:
        return path.open("x", encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"--output must be a new file, got {str(path)!r}: {error.strerror}.") from error


def verdict(findings: list[Finding]) -> str:
    """Summarize the findings."""
    wrong = sum(finding.wrong for finding in findings)
    return f"{wrong} of {len(findings)} checks failed" if wrong else "all checks passed"
