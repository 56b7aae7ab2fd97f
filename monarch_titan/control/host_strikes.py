"""Counts the evidence that a host is faulty. A single flipped bit can hit any GPU, so one strike is not enough."""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass

from monarch_titan.runtime.timeouts import STRIKE_SECONDS


@dataclass(slots=True)
class HostStrikes:
    """The strikes against one host: faults that its GPUs report, and silent data corruption in a replica on it."""

    last: float = -math.inf

    def add(self) -> bool:
        """Note a strike, and return whether the one before has not expired yet."""
        before = self.last
        self.last = asyncio.get_running_loop().time()
        return self.last < before + STRIKE_SECONDS
