"""The share of the synchronous sum that the backward pass hides, and the step against TorchTitan's TorchFT trainer.

``make bench-overlap``, as root: two replicas of one rank with FSDP, in network namespaces. After six
steps, their link is limited so that the sum takes half as long as the backward pass. Steps with and without overlap
then take turns. The hidden share is the time that a step saves, divided by the time of the sum without overlap.

Each layer computes little and then sleeps, as a host waits for its GPU. With ``--compute`` the layers only compute,
which needs an idle machine. With ``USER_CODE=1`` in the environment, the gradients get the checksums of a user's code.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import sys
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import NamedTuple

from monarch_titan.control.events import OuterStep
from monarch_titan.installation import versions
from tests.bench.common import Tables, short_run, spread
from tests.bench.compare import started
from tests.support.clusters.network import INTERFACE, PREFIX, SWITCH, address, network, shape
from tests.support.runs import warm
from tests.support.runs.harness import TrainingRun

TRAINERS = "tests.bench.overlap_trainers"
TIMING = f"monarch.callbacks=[{TRAINERS}.Timing]"
LAYER_SECONDS = 0.06
"""Of a layer's backward pass."""
FIRST_STEPS = 6
"""They are not measured: each takes a copy of the state, until the automatic interval is known."""
PAYLOAD_SHARE = 0.93
"""The rest of the link's rate goes to headers and to the pauses between messages."""
BURST = "70kb"
"""One large packet. An idle link must not save up for a whole bucket."""


class Seconds(NamedTuple):
    step: float
    backward: float
    sum: float


class Result(NamedTuple):
    megabits: int
    overlapped: list[Seconds]
    serial: list[Seconds]


def fastest(steps: list[Seconds]) -> Seconds:
    """Return the shortest times. Other programs only ever add to them."""
    return Seconds(*map(min, zip(*steps, strict=True)))


class Pair:
    """Trains two replicas once."""

    def __init__(self, folder: Path, namespaces: list[str], arguments: argparse.Namespace) -> None:
        self._folder = folder
        self._namespaces = namespaces
        self._notes = folder / "notes"
        self._notes.touch()
        self._config = folder / "overlap.toml"
        self._config.write_text(short_run(TRAINERS, FIRST_STEPS + 2 * arguments.rounds + 1))
        self._variables = {"NOTES": str(self._notes), "LAYER_SECONDS": str(0 if arguments.compute else LAYER_SECONDS)}
        self._options = [
            "debug.seed=0",
            "activation_checkpoint.mode=none",
            "fault_tolerance.semi_sync_method=none",
            "monarch.num_replicas=2",
            "monarch.procs_per_host=1",
            "training.local_batch_size=8" if arguments.compute else "training.seq_len=16",
        ]

    def ours(self, *options: str) -> Result:
        options = (*self._options, *options, "torchtitan.config=networked", f"prefix={PREFIX}", TIMING)
        run = TrainingRun(self._folder, *options, config=self._config, namespace=SWITCH, environment=self._variables)
        with run:
            run.wait_until(lambda: len(self._steps()) >= FIRST_STEPS)
            seconds = fastest(self._steps()).backward / 2
            return self._finish(run, round(8e-6 * run.wait_for(OuterStep).bytes / seconds / PAYLOAD_SHARE))

    def torchft(self, megabits: int) -> Result:
        bind = f"{address()}:29510"
        lighthouse = [str(Path(sys.executable).with_name("torchft_lighthouse")), "--bind", bind, "--min_replicas", "2"]
        with (
            started(["nsenter", f"--net=/run/netns/{SWITCH}", *lighthouse], self._folder / "lighthouse.log"),
            self._torchft_replica(0, bind) as run,
            self._torchft_replica(1, bind),
        ):
            run.wait_until(lambda: len(self._steps()) >= FIRST_STEPS)
            return self._finish(run, megabits)

    def _torchft_replica(self, replica: int, lighthouse: str) -> TrainingRun:
        folder = self._folder / str(replica)
        folder.mkdir()
        variables = {
            **self._variables,
            "OPTIONS": json.dumps([str(self._config), *self._options, "torchtitan.config=llama3"]),
            "TORCHFT_LIGHTHOUSE": f"http://{lighthouse}",
            "REPLICA_GROUP_ID": str(replica),
            "NUM_REPLICA_GROUPS": "2",
            "RANK": "0",
            "LOCAL_RANK": "0",
            "WORLD_SIZE": "1",
            "MASTER_ADDR": address(replica),
            "MASTER_PORT": "29500",
            "GLOO_SOCKET_IFNAME": INTERFACE,
        }
        command = [sys.executable, "-m", TRAINERS]
        return TrainingRun(folder, command=command, namespace=self._namespaces[replica], environment=variables)

    def _finish(self, run: TrainingRun, megabits: int) -> Result:
        for namespace in self._namespaces:
            shape(namespace, INTERFACE, f"{megabits}mbit", BURST)
        if run.finish():
            sys.exit(run.terminal()[-3000:])
        steps = self._steps()[FIRST_STEPS:]
        return Result(megabits, overlapped=steps[::2], serial=steps[1::2])

    def _steps(self) -> list[Seconds]:
        return [Seconds(*json.loads(line)) for line in self._notes.read_text("utf-8").splitlines()]


@contextlib.contextmanager
def new_pair(arguments: argparse.Namespace) -> Generator[Pair]:
    with tempfile.TemporaryDirectory() as name, network(2) as namespaces:
        yield Pair(Path(name), namespaces, arguments)


def measure(arguments: argparse.Namespace) -> None:
    tables = Tables(__spec__.name)
    tables.begin("", "Mbit/s", "backward pass, s", "sum, s", "step without overlap, s", "step, s", "hidden")
    results = {}
    for name, options in {"FP8": ["float8_comm.between_replicas=true"], "float32": []}.items():
        with new_pair(arguments) as pair:
            result = results[name] = pair.ours(*options)
        serial = fastest(result.serial)
        hidden = (serial.step - fastest(result.overlapped).step) / serial.sum
        steps = [spread([each.step for each in kind], 2) for kind in (result.serial, result.overlapped)]
        tables.row(name, result.megabits, round(serial.backward, 2), round(serial.sum, 2), *steps, f"{hidden:.0%}")
    if versions.torchtitan() > 3:  # the peer is written for the TorchFT trainer of 0.3
        return
    ours = results["float32"]
    with new_pair(arguments) as pair:
        theirs = pair.torchft(ours.megabits)
    tables.begin("TorchTitan's TorchFT trainer, float32", "step, s", "our step / this step")
    for name, kind in {"as it is": theirs.serial, "with a hook that does not block": theirs.overlapped}.items():
        ratio = fastest(ours.overlapped).step / fastest(kind).step
        tables.row(name, spread([each.step for each in kind], 2), round(ratio, 3))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--compute", action="store_true")
    arguments = parser.parse_args()
    if os.geteuid() != 0:
        sys.exit("tests.bench.overlap needs root, to make network namespaces.")
    warm.start()
    try:
        measure(arguments)
    finally:
        warm.stop()


if __name__ == "__main__":
    main()
