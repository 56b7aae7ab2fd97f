"""``semi_sync_method = "none"``: replicas average their gradients at every step, as in data parallelism.

The quorum forms before the forward pass. The gradients times the replica's weight are summed in float32 or FP8, most of
them during the backward pass (``overlap.py``). The weight is the number of tokens in the replica's loss,
relative to a full step. If a peer fails in the sum, the survivors retry with the same gradients. If the peers commit
without this replica, it loads their state, which includes its gradients if they arrived, and continues at their step.

Everything else that the update depends on is in ``synchronous.shared_update``.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import torch

from monarch_titan.options.sections import Float8Comm
from monarch_titan.quorum.attempt import AttemptOutcome, SumAttempt
from monarch_titan.quorum.buffer import SumBuffer
from monarch_titan.quorum.frozen_parameters import FrozenParameters
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.quorum.memory_headroom import MemoryHeadroom
from monarch_titan.quorum.outliers.base import BaseGuard
from monarch_titan.quorum.outliers.meter import StepLoss
from monarch_titan.quorum.replica_comparison import SharedState, StateDamaged
from monarch_titan.quorum.replica_sync import NO_TOKENS, PeerSync, Request, StepTokens, SyncResult
from monarch_titan.rank.data_position import CommittedBatches, ShardReader
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.rank.tensors import digest, fetch, local, parameters_of, quick_checksum, total_norm
from monarch_titan.synchronous.in_place import InPlaceSum
from monarch_titan.synchronous.overlap import OverlappedAllReduce
from monarch_titan.synchronous.shared_update import SharedUpdate
from monarch_titan.synchronous.weight_sums import WeightSums

logger = logging.getLogger(__name__)


class StepSuperseded(Exception):
    """The peers committed this step and we have loaded their state, so the step must be abandoned."""


class NoGradients(Exception):
    """No replica had data for this step, or it was dropped. It is committed, and the optimizer must not take it."""


class _Passes(NamedTuple):
    """The result of one rank's forward and backward passes, besides the gradients."""

    weight: torch.Tensor
    contributes: bool
    is_trained: bool
    """Whether its batches count, also if all their labels are masked."""
    is_outdated: bool
    checksum: int
    """Of the weights."""
    request: GlobalRequest


class GradientSync(PeerSync):
    """Averages the gradients of ``model_parts`` over the replicas at every step. FP8 has no error feedback here.

    Args:
        compares_exactly: whether the members compare every bit of the weights, and not only quick checksums.
    """

    averages_gradients = True

    def __init__(
        self,
        manager: ReplicaManager,
        clock: StepClock,
        model_parts: list[torch.nn.Module],
        batches: ShardReader,
        consumed: CommittedBatches,
        float8: Float8Comm | None = None,
        guard: BaseGuard | None = None,
        frozen: Sequence[torch.Tensor] = (),
        *,
        has_user_code: bool = False,
        compares_exactly: bool = False,
        seed: int = 0,
        writer: SnapshotWriter | None = None,
    ) -> None:
        kept = FrozenParameters(frozen, has_user_code=has_user_code)
        super().__init__(manager, clock, batches, consumed, float8, guard, kept)
        self._device = parameters_of(model_parts)[0].device
        self._model_parts = model_parts
        self._compares_exactly = compares_exactly
        self._weight_sums = WeightSums(frozen)
        # A user's code may add noise to the weights for a pass, and take it out afterwards. A checksum from within the
        # backward pass would see each replica's own noise, and healthy replicas would seem to differ. On a CPU, an
        # early checksum gains nothing: there are no kernel launches to hide.
        sums_early = self._device.type != "cpu" and not has_user_code
        self._overlap = OverlappedAllReduce(
            model_parts,
            lambda: SumBuffer(manager, self._exchange, self._device),
            self._device,
            has_user_code=has_user_code,
            on_sent=lambda bucket: self._weight_sums.take(bucket.parameters if sums_early else ()),
        )
        self._is_only_replica = len(consumed.counts) == 1
        # One replica has no peer, so it adds no counts or buffers to the sum.
        shared_parts = [] if self._is_only_replica else model_parts
        self._update = SharedUpdate(shared_parts, self._device, seed)
        self._loss: StepLoss | None = None
        """That of the step in progress, if it has data."""
        self._headroom = MemoryHeadroom(self._device)
        self._may_overlap = False
        self._writer = writer
        self._has_host_memory: bool | None = None
        """Whether the gradients fit into host memory, once a run without copies has needed to know."""
        self._in_place: InPlaceSum | None = None
        """Set in a step whose buckets do not fit beside its gradients."""
        self._group: int | None = None
        self._last_group: int | None = None
        """The process group of the step before."""
        self._committed: SyncResult | None = None

    def begin_passes(self, tokens: Callable[[], StepTokens]) -> None:
        self._may_overlap = self._headroom.allows_overlap(self._bucket_bytes())
        # The first sum of a new process group connects NCCL on this thread, and waits for every member. A member that
        # has just returned may compile for minutes, and our backward pass would stand still meanwhile. So in that step
        # the sum follows the passes.
        self._group = self._manager.client.group_id
        overlaps = self._may_overlap and self._group == self._last_group and self._manager.num_participants() > 1
        self._weight_sums.forget()
        self._update.begin_passes(healed=self._manager.healed)
        self._overlap.begin_passes(lambda: self._weight(tokens()), overlaps=overlaps)

    def _bucket_bytes(self) -> int:
        return torch.float32.itemsize * sum(each.numel for each in self._overlap.buckets)

    def _choose_memory(self) -> None:
        """After the passes, decide whether the sum has to overwrite the gradients."""
        was_in_place = self._in_place is not None
        self._in_place = None
        if self._may_overlap or self._writer is None or self._headroom.fits_now(self._bucket_bytes()):
            return
        slots = self._writer.slots
        if not slots.keeps_copies and self._has_host_memory is None:
            self._has_host_memory = self._writer.has_room(self._bucket_bytes())
            slots.keeps_memory |= self._has_host_memory  # otherwise each step would pin it again
        # Without host memory, a retry would have no gradients left to send. Then the buckets stay on the GPU, where
        # they may still fit: ``fits_now`` keeps a margin.
        if slots.keeps_copies or self._has_host_memory:
            # The gradients take the memory of the older copy. If rank 0 gave that up while rank 1 was still writing the
            # newer one, a failure would leave no copy that all ranks have. So each rank completes the newer one here,
            # and all wait for each other when they merge their requests, before the sum.
            self._writer.finish()
            self._in_place = InPlaceSum(self._writer, self._device)
            if not was_in_place:
                logger.info(
                    "The GPU is full, so the all-reduce is in place, with a backup of the gradients on the host."
                )

    def _weight(self, tokens: StepTokens) -> torch.Tensor:
        """Return a float32 number on the device, without a wait for the device."""
        # After a long absence, a peer still reads our shard until this step commits. With a weight, our batch would
        # be trained twice: here, and by that peer.
        counted = tokens.counted if self._consumed.reads(self._batches.present.shard) else 0
        if isinstance(counted, torch.Tensor) and not counted.is_cpu:
            return (local(counted).reshape(()).double() / tokens.full).to(self._device, torch.float32)
        return torch.full((), int(counted) / tokens.full, dtype=torch.float32, device=self._device)

    def measure_step(self, loss: StepLoss) -> None:
        self._loss = loss

    def after_backward(self, tokens: StepTokens, request: Request) -> Iterator[SyncResult]:
        """Replace each gradient by its mean over the tokens of the quorum, and commit. Yields the failed attempts.

        Raises:
            StepSuperseded: this replica has healed meanwhile.
            FloatingPointError: a gradient is not finite.
            StateDamaged: a frozen parameter has jumped.
            NoGradients: the data of all members has ended, or the step is dropped.
        """
        if not self._may_overlap:
            self._headroom.note_passes()
        self._last_group = self._group
        self._overlap.end_passes()
        self._choose_memory()
        norm = total_norm(self._gradients())
        if self._loss is not None:
            self._guard.note_step(self._loss, norm)
            self._loss = None
        self._frozen.note_step()
        if fault := self._memory_fault():
            raise StateDamaged(fault)
        outer_step = self.outer_step
        # The passes may still be running on the GPU. Waits for peers do not count as a hang, so inside the block below,
        # a GPU that hangs in its passes would go unnoticed.
        own = self._await_passes(tokens, norm, request)
        with self._manager.waiting():
            while not (result := self._attempt(own)).committed:
                yield result
                is_outlier = self._manager.discarded
                self.join_quorum()
                # The guard has refused the sum, and we have given up our state. We have healed from peers that still
                # wait in this step's sum. If we began the step anew, they would wait for all our passes. And our old
                # gradients may be the wrong ones. So we join with a weight of 0, and apply theirs.
                if is_outlier and self.outer_step == outer_step:
                    tokens = NO_TOKENS
                # The peers have committed this step without us, and we now have their state of a later step. Our
                # gradients belong to the old weights, so the loop must take the passes again.
                elif self._manager.healed:
                    raise StepSuperseded
                own = self._await_passes(tokens, norm, request)

    def _gradients(self) -> list[torch.Tensor]:
        return [each.grad for each in self._overlap.parameters if each.grad is not None]

    def _await_passes(self, tokens: StepTokens, norm: torch.Tensor, request: Request) -> _Passes:
        """Return what an attempt needs on the host, with one wait for the device. Raises FloatingPointError."""
        weight = self._weight(tokens)
        quick_sum = self._weight_sums.finish(self._overlap.parameters)
        figures = fetch(torch.stack([weight, norm.to(weight), self._overlap.is_outdated(weight).to(weight)]))
        own_request = request()  # this waits, so the figures have arrived after it
        own_weight, own_norm, is_outdated = figures().tolist()
        # Finite gradients of 1e30 have an infinite norm in float32, which is no reason to fail. So the elements decide,
        # but they are only read if the norm is not finite: that takes a wait for each tensor.
        if not math.isfinite(own_norm) and not all(local(each).isfinite().all() for each in self._gradients()):
            raise FloatingPointError("gradients are not finite in this step")
        checksum = quick_sum() + self._frozen.checksum
        if self._compares_exactly:
            checksum += int(self.digest(), 16)
        is_trained = tokens is not NO_TOKENS and self._consumed.reads(self._batches.present.shard)
        return _Passes(weight, own_weight > 0, is_trained, bool(is_outdated), checksum, own_request)

    def _attempt(self, own: _Passes) -> SyncResult:
        begin = time.monotonic()
        weight = own.weight
        in_place = self._in_place
        buffer = self._overlap.send_rest(weight, in_place=in_place)
        trained = self._step_share if own.is_trained else 0.0
        attempt = self._begin_attempt(own.request, contributes=own.contributes, trained=trained)
        attempt.note_state(SharedState(step=self.outer_step, checksum=own.checksum))
        self._sum(attempt, buffer, weight, is_outdated=own.is_outdated)
        # A member has sent a bucket during its backward pass, and a further pass has then added to those gradients. The
        # sum lacks that part. All members read this flag from the same sum, so all repeat it, without a new quorum.
        if self._manager.exchanged() and buffer["outdated"]:
            buffer.free()
            self._overlap.pause()
            self._restore_gradients()
            buffer = self._overlap.send_rest(weight, divides_again=True, in_place=in_place)
            self._sum(attempt, buffer, weight, is_outdated=False)
        result = self._decide(attempt, window_steps=1)
        if result.outcome is AttemptOutcome.RETRY:
            # A sum in place has overwritten some gradients. The next attempt would send the peers' share a second time.
            self._restore_gradients()
            return replace(result, seconds=time.monotonic() - begin)
        if in_place is not None:
            in_place.forget()
        self._read_mean(buffer)
        # If the data has ended in all members, the mean is 0. Adam's momentum and the weight decay would still move the
        # weights, so the step commits without the optimizer.
        lacks_data = self._consumed.finite and not buffer["contributors"]
        has_update = result.outcome is AttemptOutcome.COMMITTED and not lacks_data
        # That skips the rest of a user's train_step, such as an edit at step 13. So the number comes again, with the
        # data of an absent replica.
        if lacks_data and self._clock.passes_all_steps and not result.agreed.ends:
            result = replace(result, steps_to_repeat=1)
        # A shared update has its own seed. One replica must keep torchrun's random numbers, to give torchrun's losses.
        if has_update and not self._is_only_replica:
            self._update.begin_update(buffer, self.outer_step)
        buffer.free()
        self._committed = replace(result, seconds=time.monotonic() - begin)
        if not has_update:
            raise NoGradients
        return self._committed

    def _restore_gradients(self) -> None:
        if self._in_place is not None:
            self._in_place.restore()

    def _sum(self, attempt: SumAttempt, buffer: SumBuffer, weight: torch.Tensor, *, is_outdated: bool) -> None:
        """Complete a sum with its last bucket."""
        last = self._overlap.buckets[-1]
        terms = self._update.terms(*self._manager.rank_and_size, contributes=attempt.contributes)
        rows = {
            "gradients": [each.grad is not None for each in self._overlap.parameters],
            "contributors": [attempt.contributes],
            "outdated": [is_outdated],
        }
        as_tensors = {name: torch.tensor(row, dtype=torch.float32, device="cpu") for name, row in rows.items()}
        attempt.use(buffer, last.numel, {"weight": weight[None], **terms}, **as_tensors)
        last.write(buffer.values, weight)
        buffer.sum()

    def _read_mean(self, buffer: SumBuffer) -> None:
        for parameter, members in zip(self._overlap.parameters, buffer["gradients"].tolist(), strict=True):
            # A peer's batch has used a parameter that ours has not. The optimizer skips a parameter without a gradient,
            # so only the peer would update it, and the replicas would differ.
            if members and parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
        weights = buffer["weight"][0]
        divisor = weights.where(weights > 0, 1.0)
        for bucket, total in zip(self._overlap.buckets, [*buffer.buckets, buffer.values], strict=True):
            bucket.read(total, divisor)

    def end_step(self) -> None:
        self._update.end_update()

    def outer_steps(self, request: Request) -> Iterator[SyncResult]:
        """Yield the committed exchange, now that the optimizer has applied it."""
        result = self._committed
        self._committed = None
        if result is not None:
            yield result

    def end_without_commit(self) -> None:
        self._clock.move_to(self._clock.step - 1)
        self._batches.rejoin()

    @property
    def window_is_over(self) -> bool:
        return True

    def peers_have_same_model(self, *, last: bool) -> bool:
        return True

    def digest(self) -> str:
        """Return a hash of the parameters, which are also the global parameters."""
        return digest(parameters_of(self._model_parts))

    def bias_digest(self) -> str:
        return "" if self._manager.healed else self._update.bias_digest()  # the biases are now a peer's

    def checksum(self) -> str:
        return f"{quick_checksum(parameters_of(self._model_parts)):x}"
