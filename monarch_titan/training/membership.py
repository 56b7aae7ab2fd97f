"""A trainer's membership in the quorum: synchronisation with its peers and reports to the controller."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch
from torch.distributed import ReduceOp

from monarch_titan import upstream
from monarch_titan.control.events import OuterStep, OuterStepCommitted, ReplicaState, ShardOpened
from monarch_titan.store.host_memory import return_free_memory
from monarch_titan.titan import installed
from monarch_titan.training.checkpoints.extra_state import random_state, set_random_state
from monarch_titan.training.context import ReplicaContext
from monarch_titan.training.data_position import Batches, CommittedBatches, Position, Shards, patience
from monarch_titan.training.finite_data import FiniteData
from monarch_titan.training.state import healing
from monarch_titan.training.state.rejoin import Rejoin
from monarch_titan.training.sync.diloco import OuterSync, SyncResult
from monarch_titan.training.sync.global_request import GlobalRequest
from monarch_titan.training.sync.gradients import GradientSync
from monarch_titan.training.sync.pace import Pace
from monarch_titan.training.sync.quorum import PeersFinished, ReplicaManager, TooFewReplicas
from monarch_titan.training.tensors import digest

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def _log_while_slow(metrics: Any, pace: Pace) -> None:
    """Make a slow replica log every step. It may skip all those that ``metrics.log_freq`` selects."""
    should_log = metrics.should_log
    metrics.should_log = lambda step: should_log(step) or pace.is_slow


class Membership:
    """Joins a built trainer to its peers.

    Args:
        trainer: has built its model, optimizers and dataloader, and loaded its checkpoint if there is one.
        manager: created before the model, so that peers see the replica starting.
        context: the replica's identity in the run.
        drawn: batches of the replica's shard before the dataloader's position.
    """

    def __init__(self, trainer: MonarchTrainer, manager: ReplicaManager, context: ReplicaContext, drawn: int) -> None:
        self.trainer, self.manager, self.context = trainer, manager, context
        self.committed = False
        """Whether the inner step that has just ended was the last of a window, and its outer step committed."""
        self._trained = context.progress.trained
        healing.register(manager, trainer)
        config = trainer.config
        self._every_step = config.fault_tolerance.semi_sync_method == "none"
        self._options = installed.titan_options(config)
        self._schedule_steps = self._options.schedule_steps or self._options.steps  # before a stop lowers the steps
        shards = config.monarch.data_shards
        finite = shards > 1 and not self._options.data.infinite
        self.finite_data = FiniteData(self) if finite else None
        self.seen = CommittedBatches(shards, context.replica, patience(config.fault_tolerance.interval), finite=finite)
        self.seen.request = self._request
        self._steps_cut = 0
        manager.register_state_dict_fn("batches", self.seen.load_state_dict, self.seen.state_dict)
        manager.register_state_dict_fn("end", self._load_end, lambda: (self._options.steps, trainer.end_was_forced))
        manager.register_state_dict_fn("callbacks", trainer.callbacks.heal, trainer.callbacks.state_dict)
        own = Batches(trainer.dataloader, drawn, context.positions.of(context.replica), context.replica)
        own.set_iterator_factory(lambda: trainer.batch_generator(trainer.dataloader))
        self.batches = Shards(own, self.seen, self._take_over, context.positions)
        parts, batches, seen, float8 = trainer.model_parts, self.batches, self.seen, config.float8_comm
        self.sync: OuterSync | GradientSync
        self.rejoin: Rejoin | None = None
        self._pace: Pace | None = None
        if self._every_step:
            self.sync = GradientSync(manager, parts, batches, seen, self.report, float8)
        else:
            self.sync = OuterSync(
                manager,
                parts,
                config.fault_tolerance,
                batches,
                seen,
                self.report,
                self._at_end,
                self._schedule_position,
                float8,
            )
            self.rejoin = Rejoin(self, self.sync)
            self.sync.on_step, manager.server.board.at_end = self._keep_up, self._at_end
            self.sync.make_room, manager.server.stand_ins = self._free_gradients, self.sync.parameters_to_discard
            if config.monarch.recovery.window_factor and config.monarch.global_batch != "fixed":
                self._pace = Pace(manager, self.sync, self.rejoin)
                manager.measure_window = self._pace.measure_window
                _log_while_slow(trainer.metrics_processor, self._pace)

    def _keep_up(self) -> None:
        """After an inner step, skip steps if this replica has returned late or is slow."""
        assert self.rejoin is not None
        self.rejoin.follow()
        if self._pace is not None:
            self._pace.after_step()

    def _free_gradients(self) -> None:
        """On a CPU, free the gradients unless a user's code may read them."""
        if upstream.accelerator() is None and not self.trainer.has_user_code:
            self.trainer.optimizers.zero_grad(set_to_none=True)
            return_free_memory()

    def _take_over(self, shard: int) -> Batches:
        if self.context.rank == 0:
            self.context.report(ShardOpened(**self.context.ids(), shard=shard))
        return self.open_shard(shard)

    def open_shard(self, shard: int) -> Batches:
        """Open another dataloader for a shard without changing the random state."""
        assert self.context.load_shard is not None
        random = random_state()
        loader = self.context.load_shard(shard)
        batches = Batches(loader, shard=shard)
        set_random_state(random)
        batches.set_iterator_factory(lambda: self.trainer.batch_generator(loader))
        return batches

    def _at_end(self) -> bool:
        return self.seen.at_end or self.trainer.step >= self._options.steps

    def _schedule_position(self) -> tuple[int, int]:
        return self.trainer.step, self._schedule_steps

    def _load_end(self, end: tuple[int, bool]) -> None:
        self.trainer.set_last_step(end[0], interrupted=end[1])

    def _request(self) -> GlobalRequest:
        """Return this replica's request, merged over its ranks so that all of them send the same one."""
        request = self.trainer.callbacks.submit()
        saves, ordered = request.saves or self.context.save_now, self.context.end_requested
        self._steps_cut = self.sync.steps_cut
        request = replace(request, ends=request.ends or ordered, saves=saves, interrupts=ordered)
        return replace(request, steps_cut=self._steps_cut).on_all_ranks(self.trainer.device)

    def _skip_to_furthest_peer(self) -> None:
        """After a window that ended early, advance step and schedule so that all replicas are at the same step."""
        trainer = self.trainer
        for _ in range(min(self._steps_cut - self.seen.agreed.steps_cut, self._options.steps - trainer.step)):
            trainer.step += 1
            healing.advance_schedule(trainer)

    def catch_up(self) -> None:
        """Heal in the next quorum if this replica still has no state, or take the outer step that its state is due for.

        Gradients averaged every step need no such step: the quorum before the first one heals.
        """
        if self.rejoin is None or not isinstance(self.sync, OuterSync):
            return
        with self.until_peers_finished():
            if self.manager.must_heal:
                self.sync.join()
            elif self.rejoin.following or self.sync.has_local_steps:
                self.sync.join_if_due()
        self.rejoin.publish()
        if (self.committed or self.trainer.end_was_forced) and self.trainer.checkpointer is not None:  # as its peers do
            step = self.trainer.step
            self.trainer.checkpointer.save(step, last_step=step == self._options.steps)

    @contextlib.contextmanager
    def until_peers_finished(self) -> Generator[None]:
        """Guard code that joins quorums: finish if the peers have finished, or if too few of them are left."""
        try:
            yield
        except PeersFinished:
            self.batches.rejoin()
            self.committed = True
        except TooFewReplicas:
            self._end_without_commit()

    def _end_without_commit(self) -> None:
        """End within the window, at the step of the furthest member. A continued run takes the outer step."""
        trainer, manager = self.trainer, self.manager
        if isinstance(self.sync, GradientSync):
            trainer.step -= 1
        else:
            furthest = torch.tensor([trainer.step], device=trainer.device)
            with manager.waiting():
                manager.allreduce(furthest, reduce_op=ReduceOp.MAX).wait()
                if manager.on_all_ranks(manager.exchanged()) and self.rejoin is not None:
                    self.rejoin.skip_to(int(furthest))
        if manager.healed or isinstance(self.sync, GradientSync):
            self.batches.rejoin()
        self.committed = False
        trainer.set_last_step(trainer.step, interrupted=True)

    def report(self, result: SyncResult) -> None:
        """Report an outer step to the controller. If it committed, apply its request and start the next window."""
        context, outer_step = self.context, self.manager.current_step()
        self.committed, first_batch = result.committed, self.batches.present.began
        if result.committed and self.seen.agreed.saves:
            context.save_now = context.save_now and context.end_requested  # a stop may have come since
        if result.committed:
            self._skip_to_furthest_peer()
        if self.seen.at_end:
            self.trainer.end_here(interrupted=self.seen.agreed.interrupts and not all(self.seen.ended))
        if result.committed:
            self.trainer.callbacks.apply(self.seen.agreed)
        trained = context.progress.trained - self._trained
        steps_cut = 0 if self._pace is None else self._pace.steps_cut
        if result.committed and self._pace is not None:
            self._pace.steps_cut = 0
        if result.committed:
            self._trained = context.progress.trained
            self.report_position(outer_step, result.position)
            if self.trainer.config.monarch.compare_replicas == "outer_step":
                context.report(self.state())
        if context.rank == 0:
            context.report(
                OuterStep(
                    replica=context.replica,
                    outer_step=outer_step,
                    step=self.trainer.step,
                    participants=result.participants,
                    committed=result.committed,
                    contributed=result.contributed,
                    weight=round(result.weight, 6) if result.contributed else 0.0,
                    seconds=round(result.seconds, 4),
                    bytes=result.bytes * self.trainer.parallel_dims.world_size,
                    error=None if result.committed else self.manager.failure_reason(),
                    first_batch=first_batch,
                    training_seconds=round(trained, 4),
                    seen_batches=list(self.seen.counts),
                    shard=result.position.shard,
                    steps_cut=steps_cut,
                )
            )
        if result.committed:
            if self.rejoin is not None:
                self.rejoin.begin_window()
            with context.progress.waiting():  # may have to open a dataset
                self.batches.begin_window()

    def report_position(self, outer_step: int, position: Position) -> None:
        """Report a committed data position to the controller, for later attempts of this replica."""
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
        """Return hashes of the state that all replicas share, and of the state that healing copies."""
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
