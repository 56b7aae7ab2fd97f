"""The times in a rank's log. They are in UTC, because hosts and readers may be in different zones."""

from __future__ import annotations

import logging
import re
import time
from datetime import UTC, datetime

STAMP = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3})Z")


def stamp_in_utc() -> None:
    """Let the root logger's lines, which are TorchTitan's, have times such as ``2027-01-02 03:04:05,678Z``."""
    for formatter in filter(None, (handler.formatter for handler in logging.getLogger().handlers)):
        if formatter.datefmt is None:  # a user's own format would not show its zone
            formatter.converter = time.gmtime
            formatter.default_msec_format = "%s,%03dZ"


class LogClock:
    """Follows the time through the lines of one log."""

    def __init__(self) -> None:
        self.time = 0.0

    def read(self, line: str) -> float:
        """Return the time of a line, or that of the last one with a time."""
        if stamp := STAMP.search(line):
            moment = datetime.strptime(stamp[1], "%Y-%m-%d %H:%M:%S,%f").replace(tzinfo=UTC)
            self.time = max(self.time, moment.timestamp())
        return self.time
