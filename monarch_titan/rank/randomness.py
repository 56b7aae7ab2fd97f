"""A rank's random number generators: their state across recoveries, and a seed of its own for each replica."""

from __future__ import annotations

import contextlib
import pickle
import random
from collections.abc import Collection, Generator, Iterator
from typing import Any

import numpy
import torch
import torch.distributed as dist
import xxhash

from monarch_titan import upstream
from monarch_titan.rank.state_parts import StatePart, StateScope

RANDOM = "random"
"""The name of its part of the state."""


class RandomState:
    """Makes a recovered rank draw the numbers that it would have drawn without the failure.

    A replica without a saved random state gets its own seed for training. Until then, all replicas use one seed, so
    that their initial weights are equal.
    """

    def __init__(self) -> None:
        self._waiting: bytes | None = b""
        """The state that applies from the first step on: empty if none was loaded, and None once training has begun."""
        self._has_iterated = False

    def parts(self) -> list[StatePart]:
        return [
            StatePart(
                RANDOM, StateScope.OWN_COPY | StateScope.CHECKPOINT, self._save, self._load, template=self._template
            )
        ]

    def _save(self) -> dict[str, bytes]:
        return {f"rank_{dist.get_rank()}": random_state() if self._waiting is None else self._waiting}

    def _template(self, ranks: Collection[str]) -> dict[str, bytes]:
        """The states are per rank, so none is loaded if the number of ranks has changed."""
        return self._save() if len(ranks) == dist.get_world_size() else {}

    def _load(self, state: dict[str, bytes]) -> None:
        (self._waiting,) = state.values()

    def begin(self, replica: int, step: int) -> None:
        """Set the generators for the first step. Replica 0 of a new run keeps those of plain TorchTitan."""
        loaded = self._waiting
        self._waiting = None
        if loaded:
            set_random_state(loaded)
            self._has_iterated = True
        elif replica or step:
            _reseed(replica, step)

    def iterator(self, make: upstream.MakeIterator) -> Iterator[Any]:
        """Create an iterator over the data. Only the run's first one changes the random state.

        Creating an iterator draws a random number. An uninterrupted run creates none after a resume or a seek.
        """
        before = random_state() if self._has_iterated else None
        iterator = make()
        self._has_iterated = True
        if before is not None:
            set_random_state(before)
        return iterator


def _reseed(replica: int, step: int) -> None:
    """Mix replica and step into each generator's seed. Ranks that drew the same numbers still do."""

    def mixed(seed: int) -> int:
        return xxhash.xxh3_64_intdigest(f"{seed} {replica} {step}".encode())

    torch.manual_seed(mixed(torch.initial_seed()))
    random.seed(mixed(random.getrandbits(64)))
    numpy.random.seed(mixed(numpy.random.randint(2**31)) % 2**32)


@contextlib.contextmanager
def seeded(run_seed: int, step: int) -> Generator[None]:
    """Make torch draw numbers that are the same in all replicas, and then go on with those that it would have drawn."""
    seed = xxhash.xxh3_64_intdigest(f"{run_seed} {step}".encode())
    accelerator = upstream.accelerator()
    devices = [] if accelerator is None else [torch.accelerator.current_device_index()]
    with torch.random.fork_rng(devices, device_type=accelerator or "cuda"):
        torch.default_generator.manual_seed(seed)
        if accelerator is not None:
            torch.get_device_module(accelerator).manual_seed(seed)
        yield


@contextlib.contextmanager
def shared_seed(seed: int) -> Generator[None]:
    """Make torch, NumPy and Python draw the same numbers in all replicas during a block, as for a reset of weights.

    Afterwards, each replica continues with its own numbers. Use another seed for each draw, such as the step.
    """
    before = random_state()
    random.seed(seed)
    numpy.random.seed(seed % 2**32)
    try:
        with seeded(seed, 0):
            yield
    finally:
        set_random_state(before)


def random_state() -> bytes:
    """Return the pickled state of every random number generator of this process."""
    state: dict[str, Any] = {
        "torch": torch.get_rng_state(),
        "python": random.getstate(),
        "numpy": numpy.random.get_state(),
    }
    if (accelerator := upstream.accelerator()) is not None:
        state["device"] = torch.get_device_module(accelerator).get_rng_state()
    return pickle.dumps(state)


def set_random_state(saved: bytes) -> None:
    """Restore the generators from the result of ``random_state``."""
    state = pickle.loads(saved)
    torch.set_rng_state(state["torch"])
    random.setstate(state["python"])
    numpy.random.set_state(state["numpy"])
    if (accelerator := upstream.accelerator()) is not None and "device" in state:
        torch.get_device_module(accelerator).set_rng_state(state["device"])
