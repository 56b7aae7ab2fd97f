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

_DRAWS = "steps_with_draws"


class RandomState:
    """Makes a recovered rank draw the numbers that it would have drawn without the failure.

    A replica without a saved random state gets its own seed for training. Until then, all replicas use one seed, so
    that their initial weights are equal.
    """

    def __init__(self) -> None:
        self._waiting: bytes | None = b""
        """The state that applies from the first step on: empty if none was loaded, and None once training has begun."""
        self._has_iterated = False
        self._own: dict[str, Any] = {}
        """This replica's state of each generator that draws the numbers of all replicas for now."""
        self._shared: dict[str, Any] = {}
        """The states with which that began."""
        self.steps_with_draws: dict[tuple[str, str], int] = {}
        """What ``SharedDraws`` has learned. It is saved, so that a resumed run draws the same numbers."""

    def parts(self) -> list[StatePart]:
        return [
            StatePart(
                RANDOM, StateScope.OWN_COPY | StateScope.CHECKPOINT, self._save, self._load, template=self._template
            )
        ]

    def _save(self) -> dict[str, bytes]:
        state = self._waiting
        if state is None:
            state = pickle.dumps(_states() | self._own | {_DRAWS: self.steps_with_draws})
        return {f"rank_{dist.get_rank()}": state}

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
            self.steps_with_draws = pickle.loads(loaded).get(_DRAWS, {})
            self._has_iterated = True
        elif replica or step:
            _reseed(replica, step)

    def share(self, seed: str, except_for: Collection[str] = ()) -> None:
        """Draw the same numbers as all replicas, until ``unshare``. The names of generators are as in its result."""
        self.unshare()
        before = _states()
        self._own = {name: state for name, state in before.items() if name not in except_for}
        _seed_all(xxhash.xxh3_64_intdigest(seed.encode()))
        random.random()  # from their first number on, these two keep their key for 300 more
        numpy.random.random()
        if except_for:
            _set_states(_states() | {name: before[name] for name in before.keys() & except_for})
        self._shared = _states() | {"seed": torch.initial_seed()}

    def unshare(self) -> set[str]:
        """Continue with this replica's own numbers, except where a user's code has chosen a seed meanwhile.

        Returns the names of the generators that have given a shared number.
        """
        if not (own := self._own):
            return set()
        self._own = {}
        shared = self._shared
        now = _states()
        is_seeded = {
            "python": now["python"][1][:-1] != shared["python"][1][:-1],
            "numpy": not numpy.array_equal(now["numpy"][1], shared["numpy"][1]),
            **dict.fromkeys(("torch", "device"), torch.initial_seed() != shared["seed"]),
        }
        _set_states(now | {name: state for name, state in own.items() if not is_seeded[name]})
        has_drawn = {
            "python": now["python"] != shared["python"],
            "numpy": now["numpy"][2] != shared["numpy"][2],
            **{name: not now[name].equal(shared[name]) for name in now.keys() & {"torch", "device"}},
        }
        return {name for name in own if has_drawn[name]}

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


def _seed_all(seed: int) -> None:
    torch.default_generator.manual_seed(seed)
    if (accelerator := upstream.accelerator()) is not None:
        torch.get_device_module(accelerator).manual_seed(seed)
    random.seed(seed)
    numpy.random.seed(seed % 2**32)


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
def all_seeded(run_seed: int, step: int) -> Generator[None]:
    """Do as ``seeded`` does, with other numbers, and also for the generators of Python and NumPy."""
    seed = xxhash.xxh3_64_intdigest(f"{run_seed} {step} all".encode())
    before = random_state()
    _seed_all(seed)
    try:
        yield
    finally:
        set_random_state(before)


def random_state() -> bytes:
    """Return the pickled state of every random number generator of this process."""
    return pickle.dumps(_states())


def _states() -> dict[str, Any]:
    state: dict[str, Any] = {
        "torch": torch.get_rng_state(),
        "python": random.getstate(),
        "numpy": numpy.random.get_state(),
    }
    if (accelerator := upstream.accelerator()) is not None:
        state["device"] = torch.get_device_module(accelerator).get_rng_state()
    return state


def set_random_state(saved: bytes) -> None:
    """Restore the generators from the result of ``random_state``."""
    _set_states(pickle.loads(saved))


def _set_states(state: dict[str, Any]) -> None:
    torch.set_rng_state(state["torch"])
    random.setstate(state["python"])
    numpy.random.set_state(state["numpy"])
    if (accelerator := upstream.accelerator()) is not None and "device" in state:
        torch.get_device_module(accelerator).set_rng_state(state["device"])
