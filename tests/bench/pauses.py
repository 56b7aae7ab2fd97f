"""The longest time that a call holds the GIL or pauses training, per GB of a rank's state: ``make bench-pauses``.

Two replicas of one rank, each with 2.1 GB of parameters, moments and outer state, take outer steps, copies and a
checkpoint, and one is killed. A thread in each rank wakes every 5 ms; a longer gap is the GIL's, or a busy machine's.
"""

from __future__ import annotations

from tests.bench.common import Tables
from tests.bench.state import HERE, KILL, LARGE, OFF, train


def main() -> None:
    tables, saves = (
        Tables(__spec__.name),
        ("checkpoint.enable=true", "checkpoint.interval=8", "checkpoint.last_save_model_only=false"),
    )
    tables.begin("copies", "during", "pause of training, s per GB", "gap of another thread, s per GB")
    for options in ((), (OFF,)):
        run = train(HERE, LARGE, 2, *saves, KILL, *options, watch=True)
        gigabytes = 20 * run["parameters"] / 1e9
        for call in sorted(name.removeprefix("call ") for name in run if name.startswith("call ")):
            figures = (round(run.get(f"{kind} {call}", 0) / gigabytes, 3) for kind in ("call", "gap"))
            tables.row("off" if options else "on", call, *figures)


if __name__ == "__main__":
    main()
