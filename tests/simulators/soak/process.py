"""The main module of the forks: a rank, or the lighthouse if the environment has its arguments."""

from __future__ import annotations

import json
import os
import signal

from torchft.coordination import LighthouseServer

from tests.simulators.soak import rank

LIGHTHOUSE = "MONARCH_TITAN_SOAK_LIGHTHOUSE"

if __name__ == "__main__":
    if LIGHTHOUSE in os.environ:
        server = LighthouseServer(**json.loads(os.environ[LIGHTHOUSE]))
        print(flush=True)
        signal.pause()
    rank.main()
