"""``semi_sync_method = "none"``: replicas average their gradients at every step, as in data parallelism.

The quorum forms before the forward pass. The gradients times the replica's weight are summed in float32 or FP8, most of
them during the backward pass (``training.sync.overlap``). The weight is the number of tokens in the replica's loss,
relative to a full step. If a peer fails in the sum, the survivors retry with the same gradients. If the peers commit
without this replica, it loads their state, which includes its gradients if they arrived, and continues at their step.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

import torch

from monarch_titan.options.sections import Float8Comm
from monarch_titan.training.clock import Clock
from monarch_titan.training.data_position import CommittedBatches, Shards
from monarch_titan.training.outliers.base import Guard
from monarch_titan.training.sync.attempt import Attempt, Outcome
from monarch_titan.training.sync.base import NO_TOKENS, PeerSync, Request, StepTokens, SyncResult
from monarch_titan.training.sync.buffer import SumBuffer
from monarch_titan.training.sync.comparison import SharedState, StateDamaged
from monarch_titan.training.sync.frozen import Frozen
from monarch_titan.training.sync.global_request import GlobalRequest
from monarch_titan.training.sync.headroom import Headroom
from monarch_titan.training.sync.overlap import Overlap
from monarch_titan.training.sync.quorum import ReplicaManager
from monarch_titan.training.tensors import digest, has_finite_norm, local, quick_checksum, sharded


class StepSuperseded(Exception):
    """The peers committed this step and we have loaded their state, so the step must be abandoned."""


class NoGradients(Exception):
    """No replica had data for this step, or it was dropped. It is committed, and the optimizer must not take it."""


class GradientSync(PeerSync):
    """Averages the gradients of ``model_parts`` over the replicas at every step. FP8 has no error feedback here."""

    averages_gradients = True

    def __init__(
        self,
        manager: ReplicaManager,
        clock: Clock,
        model_parts: list[torch.nn.Module],
        batches: Shards,
        consumed: CommittedBatches,
        float8: Float8Comm | None = None,
        guard: Guard | None = None,
        frozen: Sequence[torch.Tensor] = (),
        *,
        has_user_code: bool = False,
    ) -> None:
        super().__init__(manager, clock, batches, consumed, float8, guard, Frozen(frozen, has_user_code=has_user_code))
        self._device = next(parameter.device for model in model_parts for parameter in sharded(model).parameters())
        self._overlap = Overlap(model_parts, lambda: SumBuffer(manager, self._exchange, self._device), self._device)
        self._headroom = Headroom(self._device)
        self._group: int | None = None
        self._last_group: int | None = None
        """The process group of the step before."""
        self._committed: SyncResult | None = None

    def begin_passes(self, tokens: Callable[[], StepTokens]) -> None:
        has_room = self._headroom.allows(torch.float32.itemsize * sum(each.numel for each in self._overlap.buckets))
        # In the first step of a group, NCCL connects on this thread, and a new member may still be compiling.
        self._group = self._manager.client.group_id
        overlaps = has_room and self._group == self._last_group and self._manager.num_participants() > 1
        self._overlap.begin_passes(lambda: self._weight(tokens()), overlaps=overlaps)

    def _weight(self, tokens: StepTokens) -> torch.Tensor:
        """Return a float32 number on the device, without a wait for the device."""
        # Batches from a shard that another replica still owns do not count.
        counted = tokens.counted if self._consumed.reads(self._batches.present.shard) else 0
        if isinstance(counted, torch.Tensor) and not counted.is_cpu:
            return (local(counted).reshape(()).double() / tokens.full).to(self._device, torch.float32)
        return torch.full((), int(counted) / tokens.full, dtype=torch.float32, device=self._device)

    def after_backward(self, tokens: StepTokens, request: Request) -> Iterator[SyncResult]:
        """Replace each gradient by its mean over the tokens of the quorum, and commit. Yields the failed attempts.

        Raises:
            StepSuperseded: this replica has healed meanwhile.
            FloatingPointError: a gradient is not finite.
            StateDamaged: a frozen parameter has jumped.
            NoGradients: the data of all members has ended, or the step is dropped.
        """
        self._headroom.note_passes()
        self._last_group = self._group
        gradients = [local(each.grad) for each in self._overlap.parameters() if each.grad is not None]
        if not (has_finite_norm(gradients) or all(gradient.isfinite().all() for gradient in gradients)):
            raise FloatingPointError("gradients are not finite in this step")
        self._frozen.note_step()
        if fault := self._memory_fault():
            raise StateDamaged(fault)
        outer_step = self.outer_step
        with self._manager.waiting():
            while not (result := self._attempt(self._weight(tokens), request())).committed:
                yield result
                is_outlier = self._manager.discarded
                self.join_quorum()
                if is_outlier and self.outer_step == outer_step:
                    tokens = NO_TOKENS  # it applies the gradients of its peers, which still wait in this step
                elif self._manager.healed:
                    raise StepSuperseded

    def _attempt(self, weight: torch.Tensor, request: GlobalRequest) -> SyncResult:
        begin = time.monotonic()
        buffer = self._overlap.send_rest(weight)
        state = SharedState(step=self.outer_step, checksum=quick_checksum(self._overlap.parameters()))
        attempt = self._begin_attempt(request, state, contributes=bool(weight > 0))
        self._sum(attempt, buffer, weight)
        if self._manager.exchanged() and buffer["outdated"]:
            buffer.free()
            self._overlap.pause()
            buffer = self._overlap.send_rest(weight, divides_again=True)
            self._sum(attempt, buffer, weight)
        result = self._decide(attempt, window_steps=1)
        if result.outcome is Outcome.RETRY:
            return replace(result, seconds=time.monotonic() - begin)
        (weights,) = buffer["weight"]
        divisor = weights.where(weights > 0, 1.0)
        for bucket, total in zip(self._overlap.buckets, [*buffer.buckets, buffer.values], strict=True):
            bucket.read(total, divisor)
        lacks_data = self._consumed.finite and not weights
        buffer.free()
        self._committed = replace(result, seconds=time.monotonic() - begin)
        if lacks_data or result.outcome is Outcome.DROPPED:
            raise NoGradients
        return self._committed

    def _sum(self, attempt: Attempt, buffer: SumBuffer, weight: torch.Tensor) -> None:
        """Complete a sum with its last bucket."""
        last = self._overlap.buckets[-1]
        outdated = weight.new_full((1,), self._overlap.is_outdated(weight))
        attempt.use(buffer, last.numel, {"weight": weight[None], "outdated": outdated})
        last.write(buffer.values, weight)
        buffer.sum()

    def outer_steps(self, request: Request) -> Iterator[SyncResult]:
        """Yield the committed exchange, now that the optimizer has applied it."""
        result = self._committed
        self._committed = None
        if result is not None:
            yield result

    def end_without_commit(self) -> None:
        self._clock.take_back_step()
        self._batches.rejoin()

    @property
    def window_is_over(self) -> bool:
        return True

    def peers_have_same_model(self, *, last: bool) -> bool:
        return True

    def digest(self) -> str:
        """Return a hash of the parameters, which are also the global parameters."""
        return digest(self._overlap.parameters())

    def checksum(self) -> str:
        return f"{quick_checksum(self._overlap.parameters()):x}"
