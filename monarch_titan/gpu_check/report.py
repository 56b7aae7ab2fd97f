"""The findings of ``monarch-titan check``, and its report file."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TextIO

from monarch_titan.errors import ConfigError


@dataclass(frozen=True, kw_only=True, slots=True)
class Finding:
    """The result of one test."""

    subject: str
    message: str
    wrong: bool = False
    figures: dict[str, Any] = field(default_factory=dict)

    def line(self, width: int = 11) -> str:
        """Return the finding as a row of a table whose subjects have this width."""
        return f"{self.subject:<{width}} {'WRONG' if self.wrong else 'ok':<7}{self.message}"

    def to_json(self) -> dict[str, Any]:
        """Return the finding's entry in the report."""
        return {"subject": self.subject, "said": self.message, "wrong": self.wrong, "figures": self.figures}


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
