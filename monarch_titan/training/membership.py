"""A trainer's part in a run with peers: the quorum, the synchronisation, and what the controller is told of them."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from dataclasses import replace
from typing import TYPE_CHECKING

from monarch_titan import titan
from monarch_titan.control.events import OuterStep, OuterStepCommitted, ReplicaState
from monarch_titan.training import healing
from monarch_titan.training.checkpoints import random_state, set_random_state
from monarch_titan.training.context import ReplicaContext
from monarch_titan.training.data_position import Batches, CommittedBatches, Position, Shards, patience
from monarch_titan.training.diloco import OuterSync, SyncResult
from monarch_titan.training.global_request import GlobalRequest
from monarch_titan.training.gradients import GradientSync
from monarch_titan.training.quorum import PeersFinished, ReplicaManager
from monarch_titan.training.tensors import digest

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def share(micro_batches: int, rank: int, members: int) -> int:
    """How many micro-batches of a step one member of a quorum takes, of so many in all: one at least."""
    each, more = divmod(micro_batches, members)
    return max(1, each + (rank < more))


class Membership:
    """Joins a built trainer to its peers.

    Args:
        trainer: knows its model, optimizers and dataloader, and has loaded its checkpoint if there is one.
        manager: made before the model, so that peers see the replica come.
        context: the replica's place in the run.
        drawn: batches of its shard that come before where the dataloader stands.
    """

    def __init__(self, trainer: MonarchTrainer, manager: ReplicaManager, context: ReplicaContext, drawn: int) -> None:
        self.trainer, self.manager, self.context = trainer, manager, context
        self.committed = False
        """Whether the inner step that has just ended was the last of a window, and its outer step committed."""
        self._trained = context.progress.trained
        healing.register(manager, trainer)
        config = trainer.config
        self._every_step = config.fault_tolerance.semi_sync_method == "none"
        self._facts = titan.facts(config)
        self.seen = CommittedBatches(config.monarch.shards, context.replica, patience(config.fault_tolerance.interval))
        self.seen.wishes = self._wishes
        manager.register_state_dict_fn("batches", self.seen.load_state_dict, self.seen.state_dict)
        manager.register_state_dict_fn("steps", self._end_at, lambda: self._facts.steps)
        manager.register_state_dict_fn("callbacks", trainer.callbacks.heal, trainer.callbacks.state_dict)
        self._micro_batches = trainer.gradient_accumulation_steps
        own = Batches(trainer.dataloader, drawn, context.positions.of(context.replica), context.replica)
        own.through(lambda: trainer.batch_generator(trainer.dataloader))
        self.batches = Shards(own, self.seen, self._load, context.positions)
        parts, batches, seen, float8 = trainer.model_parts, self.batches, self.seen, config.float8_comm
        self.sync: OuterSync | GradientSync
        if self._every_step:
            self.sync = GradientSync(manager, parts, batches, seen, self.report, float8)
        else:
            self.sync = OuterSync(
                manager, parts, config.fault_tolerance, batches, seen, self.report, self._at_end, float8
            )

    def _load(self, shard: int) -> Batches:
        """What a replica has left behind, opened without drawing the random numbers that this takes."""
        assert self.context.load_shard is not None
        random = random_state()
        loader = self.context.load_shard(shard)
        batches = Batches(loader, shard=shard)
        set_random_state(random)
        batches.through(lambda: self.trainer.batch_generator(loader))
        return batches

    def _at_end(self) -> bool:
        return self.seen.at_end or self.trainer.step >= self._facts.steps

    def _end_at(self, step: int) -> None:
        self._facts.steps = step

    def _wishes(self) -> GlobalRequest:
        """What any rank of this replica asks of all: at an outer step, its ranks say the same."""
        asked = self.trainer.callbacks.tell()
        return replace(asked, ends=asked.ends or self.context.end_requested).on_all_ranks(self.trainer.device)

    def catch_up(self) -> None:
        """Join the peers' next outer step at once, rather than train a window that healing throws away.

        Gradients averaged every step need no such step: the quorum before the first one heals.
        """
        if self.manager.must_heal and isinstance(self.sync, OuterSync):
            with self.until_peers_finished():
                self.sync.join()
            if self.committed:  # as its peers do at this step
                step = self.trainer.step
                self.trainer.checkpointer.save(step, last_step=step == self._facts.steps)

    @contextlib.contextmanager
    def until_peers_finished(self) -> Generator[None]:
        """Around what takes part in quorums: where the peers have trained all steps, their end is ours."""
        try:
            yield
        except PeersFinished:
            self.batches.rejoin()
            self.committed = True

    def begin_step(self) -> None:
        self.committed = False
        self.sync.begin_step()
        if self.trainer.config.monarch.global_batch == "fixed":
            self._take_share()

    def _take_share(self) -> None:
        """Have this step take our share of the micro-batches of all replicas."""
        total = self._micro_batches * self.trainer.config.monarch.num_replicas
        micro_batches = self.trainer.gradient_accumulation_steps = share(total, *self.manager.rank_and_size)
        if isinstance(self.sync, GradientSync):
            self.sync.weight = micro_batches / self._micro_batches

    def end_backward(self) -> None:
        """After the last backward pass of a step. Raises Overtaken when the step is to be taken anew."""
        if isinstance(self.sync, GradientSync):
            self.sync.average()

    def end_step(self) -> None:
        self.sync.end_step()

    def report(self, outcome: SyncResult) -> None:
        """Tell the controller how an outer step ended, and where the data stands when it committed."""
        context, outer_step = self.context, self.manager.current_step()
        self.committed, first_batch = outcome.committed, self.batches.present.began
        if self.seen.at_end:
            self._end_at(self.trainer.step)
        if outcome.committed:
            self.trainer.callbacks.decided(self.seen.agreed)
        trained = context.progress.trained - self._trained
        if outcome.committed:
            self._trained = context.progress.trained
            self.report_position(outer_step, outcome.position)
            if self.trainer.config.monarch.compare_replicas == "outer_step":
                context.report(self.state())
        if context.rank == 0:
            context.report(
                OuterStep(
                    replica=context.replica,
                    outer_step=outer_step,
                    step=self.trainer.step,
                    participants=outcome.participants,
                    committed=outcome.committed,
                    contributed=outcome.contributed,
                    seconds=round(outcome.seconds, 4),
                    bytes=outcome.bytes * self.trainer.parallel_dims.world_size,
                    error=None if outcome.committed else self.manager.why_not(),
                    first_batch=first_batch,
                    training_seconds=round(trained, 4),
                    seen_batches=list(self.seen.counts),
                    shard=outcome.position.shard,
                )
            )
        if outcome.committed:
            with context.progress.waiting():  # perhaps for a dataset to be opened
                self.batches.begin_window()

    def report_position(self, outer_step: int, position: Position) -> None:
        """Have the controller know what data an outer step has seen, for a later life of this replica."""
        self.batches.present.mark(position)
        self.context.report(
            OuterStepCommitted(
                **self.context.ids(),
                outer_step=outer_step,
                shard=position.shard,
                batches=position.drawn,
                data=position.state,
                lineage=self.seen.lineage,
            )
        )

    def state(self) -> ReplicaState:
        """Hashes of what must be equal between replicas, and of what a healed replica must have taken from a peer."""
        return ReplicaState(
            replica=self.context.replica,
            rank=self.context.rank,
            outer_step=self.manager.current_step(),
            step=self.trainer.step,
            healed=self.manager.healed,
            global_parameters=self.sync.digest(),
            outer_optimizer=self.sync.optimizer_digest(),
            optimizer=digest(healing.optimizer_tensors(self.trainer)),
            lr=float(self.trainer.optimizers.optimizers[0].param_groups[0]["lr"]),
        )
