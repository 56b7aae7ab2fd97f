"""Checks in a rank's first steps that a user's data survives a failure, and lets the controller compare its batches."""

from __future__ import annotations

import contextlib
import functools
import pickle
from collections.abc import Generator, Iterator
from typing import Any

from monarch_titan.control.trainer_reports import FIRST_BATCHES
from monarch_titan.installation.stock import is_stock
from monarch_titan.rank.data_position import DataPosition
from monarch_titan.rank.randomness import shared_seed
from monarch_titan.titan.text_loader import LocalTextDataLoader
from monarch_titan.training.batches.batch_feed import BatchDraws
from monarch_titan.training.code_checks import NO_POSITION, OTHER_POSITION, READS_AHEAD, fingerprint
from monarch_titan.training.rank_adapter import RankAdapter

PROBED_STEPS = 2

RESUMED_STEPS = 3
"""The steps in a row that must be at another place. Random draws from a few batches may match in fewer."""

WATCHED_STEPS = 64

MOST_PULLS = 1000


class UsersBatches:
    """Sees the first batch of each step of a replica's rank."""

    def __init__(self, rank: RankAdapter) -> None:
        self._rank = rank
        self._first: list[tuple[int, bytes]] = []
        """The fingerprint of each of the first batches, and the dataloader's state after it."""
        self._pulled: dict[int, int] = {}
        """Fingerprint of each of the first batches -> the step in which a user's generator has taken it."""
        self._compared_inputs = 0
        self._has_drawn = False
        self._is_due = True
        """Whether the next batch is the first of a step. One shows whether replicas read the same data."""
        self._resumed: list[int] = []
        """The fingerprints of the batches that a new dataloader gives from the position after the first batch."""
        self._watched: list[int] = []
        """The fingerprint of each step's first batch, for as long as it is compared with those."""

    @functools.cached_property
    def _is_users(self) -> bool:
        return not is_stock(type(self._rank.dataloader)) or self._rank.code.has_generator

    def note_draw(self) -> None:
        """Note that the trainer reads from its dataloader."""
        self._has_drawn = True

    def note_step_end(self) -> None:
        self._is_due = True

    def pulled_from(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Return a dataloader's batches for a generator, and note the first ones if that is a user's."""

        def pull() -> Any:
            batch = next(batches)
            if len(self._first) < PROBED_STEPS and len(self._pulled) < MOST_PULLS:
                self._pulled[fingerprint(batch)] = self._rank.step
            return batch

        return BatchDraws(pull) if self._rank.shares_shards and self._rank.code.has_generator else batches

    def check(self, batch: Any) -> None:
        """Report a batch that the trainer has drawn, if it is the first of its step. Raises ConfigError."""
        rank = self._rank
        if not self._is_due or (isinstance(rank.dataloader, LocalTextDataLoader) and not self._is_users):
            return
        self._is_due = False
        assert rank.loop is not None
        name = type(rank.dataloader).__name__
        shards = rank.loop.data.shared_batches
        shard, number = (0, rank.step) if shards is None else (shards.present.shard, shards.present.drawn)
        context = rank.loop.context
        # The dataloader's state rightly stays while the batches are a peer's, or only fill a step without data.
        is_from_dataloader = shard == context.replica and not context.idle
        probes = self._is_users and is_from_dataloader and len(self._first) < PROBED_STEPS and not context.attempt
        found = fingerprint(batch) if probes or context.rank == 0 else 0
        rank.checks.report_batch(found, shard, number, name, is_users=self._is_users)
        if self._resumed and is_from_dataloader:
            self._compare_with_resumed(found or fingerprint(batch))
        if not probes:
            return
        if found and self._was_read_ahead(found, rank.loop.step_batches):
            generator = next(each for each in rank.generator_names() if each in rank.code.methods)
            rank.checks.refuse(generator, READS_AHEAD)
        self._first.append((found, pickle.dumps(rank.dataloader.state_dict())))
        if len(self._first) < PROBED_STEPS:
            return
        if self._begins_anew(shard):
            rank.checks.refuse(f"{name}.state_dict", NO_POSITION)
        # A second dataloader may be expensive, so only one replica opens it. A peer's failure would need one too.
        opens_shards = rank.shares_shards and rank.has_bare_dataloader and not rank.code.has_generator
        if rank.step == PROBED_STEPS and shard == 0 and opens_shards and rank.options.data.infinite:
            self._resume_after_first(shard)

    def _was_read_ahead(self, found: int, step_batches: int) -> bool:
        """Return whether a generator has held a batch back. It may sort a step's micro-batches, or repeat a batch."""
        of_this_step = list(self._pulled)[-step_batches:]
        step = self._pulled.pop(found, None)
        return step is not None and (step < self._rank.step or found not in of_this_step)

    def _begins_anew(self, shard: int) -> bool:
        """Return whether a restart would repeat the first batches. Constant or random data needs no position."""
        (first, state), (second, later_state) = self._first
        if state != later_state or first == second or self._rank.loop is None:
            return False
        with shared_seed(first):  # the rank keeps its next random numbers
            return fingerprint(next(self._rank.loop.data.loaders.batches(shard))) == first

    def _resume_after_first(self, shard: int) -> None:
        """Draw some steps' batches as a restart after the first batch would, and keep them if they are wrong."""
        (first, state), (second, later_state) = self._first
        loop = self._rank.loop
        if state == later_state or first == second or loop is None:
            return
        # With the rank's next random numbers, random data would look like a jump ahead. And the data may end here, or
        # allow only one reader at a time.
        with shared_seed(first), contextlib.suppress(Exception):
            batches = loop.data.loaders.batches(shard)
            batches.return_to(DataPosition(shard=shard, drawn=1, state=pickle.loads(state), ended=False))
            resumed = [fingerprint(next(batches)) for _ in range(RESUMED_STEPS * loop.step_batches)]
            if second not in resumed[: loop.step_batches]:
                self._resumed = resumed
                self._watched = [first, second]

    def _compare_with_resumed(self, found: int) -> None:
        """Refuse a dataloader that has resumed at another place of its own sequence. Random data is at none."""
        watched = self._watched
        watched.append(found)
        step_batches = len(self._resumed) // RESUMED_STEPS
        if len(watched) > WATCHED_STEPS or len(set(watched)) < len(watched):
            self._resumed = []
        elif any(self._resumed[offset::step_batches] == watched[-RESUMED_STEPS:] for offset in range(step_batches)):
            self._rank.checks.refuse(f"{type(self._rank.dataloader).__name__}.load_state_dict", OTHER_POSITION)

    @contextlib.contextmanager
    def comparing_inputs(self) -> Generator[None]:
        """Enclose a step. If it has its own data, the controller compares the model's inputs instead of batches."""
        rank = self._rank
        has_own_data = rank.shares_shards and rank.loop is not None and rank.loop.stepped and not self._has_drawn
        self._compared_inputs += has_own_data
        if not has_own_data or self._compared_inputs > FIRST_BATCHES or rank.context is None:
            yield
            return
        inputs = []
        with rank.model_parts[0].register_forward_pre_hook(lambda _, *given: inputs.append(given), with_kwargs=True):
            yield
        method = rank.code.methods.get("train_step") or rank.code.methods.get("train", "the trainer")
        rank.checks.report_batch(fingerprint(inputs[:1]), rank.context.replica, rank.step, method, is_users=False)
