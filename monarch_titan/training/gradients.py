"""``semi_sync_method = "none"``: replicas average the gradients of every step, as data parallelism does.

The quorum comes before the forward pass, and one all-reduce of all gradients in a flat float32 buffer, with weights and
counts of batches at its end, after the backward pass. When a peer is lost in it, those who live average the same
gradients again. One whose peers have committed without it takes their state, which has its gradients if they arrived,
and trains the step that they are at.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import torch

from monarch_titan.training.diloco import SyncResult
from monarch_titan.training.exchange import Exchange
from monarch_titan.training.tensors import digest, local, sharded

if TYPE_CHECKING:
    from monarch_titan.options.sections import Float8Comm
    from monarch_titan.training.data_position import CommittedBatches, Shards
    from monarch_titan.training.quorum import ReplicaManager


class StepSuperseded(Exception):
    """The peers have committed this step, and their state is now ours: train the next one."""


class GradientSync:
    """Averages gradients over the replicas in quorum at every step.

    Args:
        manager: TorchFT's manager, with synchronous quorum.
        model_parts: the modules whose gradients are averaged.
        batches: where this rank is in its data.
        seen: how far the parameters are in everybody's.
        report: told how an attempt ended.
        float8: whether and how gradients travel with one byte an element, without error feedback.
    """

    interval = 1
    """Inner steps between two that commit with the peers."""

    def __init__(
        self,
        manager: ReplicaManager,
        model_parts: list[torch.nn.Module],
        batches: Shards,
        seen: CommittedBatches,
        report: Callable[[SyncResult], None],
        float8: Float8Comm | None = None,
    ) -> None:
        self._manager, self._model_parts = manager, model_parts
        self._batches, self._seen, self._report = batches, seen, report
        self._exchange = Exchange(manager, float8)
        self._in_quorum = False
        self._outcome: SyncResult | None = None
        self.weight = 1.0
        """Micro-batches of this step, of which 1.0 are those of a replica when none is away."""

    def begin_step(self) -> None:
        """Be in the step's quorum; a replica that is behind heals here."""
        if not self._in_quorum:
            with self._manager.waiting():
                self._join()
        self._in_quorum = False

    def _join(self) -> None:
        self._manager.start_quorum()
        if self._manager.healed:
            self._batches.rejoin()

    def average(self) -> None:
        """Replace each gradient by its mean over the replicas in quorum, and commit. Call after the last backward pass.

        Raises Overtaken when a peer's state has replaced ours meanwhile, FloatingPointError when ours are not finite.
        """
        gradients = [
            local(parameter.grad)
            for model in self._model_parts
            for parameter in sharded(model).parameters()
            if parameter.grad is not None
        ]
        if gradients and not torch.stack([gradient.isfinite().all() for gradient in gradients]).all():
            raise FloatingPointError("gradients are not finite in this step")
        with self._manager.waiting():
            while not self._attempt(gradients):
                self._join()
                if self._manager.healed:
                    self._in_quorum = True
                    raise StepSuperseded

    def _attempt(self, gradients: list[torch.Tensor]) -> bool:
        begin = time.monotonic()
        device = gradients[0].device if gradients else torch.device("cpu")
        tail = torch.zeros(1 + self._seen.size, dtype=torch.float32, device=device)
        position = self._batches.present.position()
        # What we read while it is another's to read counts for nothing.
        tail[0] = weight = self.weight if self._seen.reads(position.shard) else 0.0
        self._seen.write(tail[1:], position.shard, position.drawn)
        buffer = torch.cat([*(gradient.reshape(-1).float() for gradient in gradients), tail])
        if weight != 1.0:
            buffer[: -tail.numel()] *= weight
        attempt = self._exchange.sum(buffer, buffer.numel() - tail.numel())
        committed = self._manager.should_commit()
        if committed:
            *sums, tail = buffer.split([*(gradient.numel() for gradient in gradients), tail.numel()])
            self._seen.read(tail[1:])
            weights = tail[0] if tail[0] > 0 else 1.0  # nobody's batch may count
            for gradient, total in zip(gradients, sums, strict=True):
                gradient.copy_((total / weights).view(gradient.shape))
        outcome = SyncResult(
            committed=committed,
            contributed=weight > 0,
            participants=self._manager.num_participants(),
            bytes=attempt.bytes,
            seconds=time.monotonic() - begin,
            position=position,
        )
        if committed:
            self._outcome = outcome
        else:
            self._report(outcome)
        return committed

    def end_step(self) -> None:
        """Say how the step ended, now that the optimizer has taken it."""
        if self._outcome is not None:
            self._report(self._outcome)
        self._outcome = None

    def sync_remaining_fragments(self) -> None:
        """Nothing: each step ends with equal parameters."""

    def state_dict(self) -> dict[str, Any]:
        """Nothing that is not in the model."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Nothing, see ``state_dict``."""

    def expect(self, names: Iterable[str]) -> None:
        """Nothing, see ``state_dict``."""

    def digest(self) -> str:
        """Hash of the parameters, which are the global ones here."""
        return digest(parameter for model in self._model_parts for parameter in sharded(model).parameters())

    def optimizer_digest(self) -> str:
        """Empty: there is no outer optimizer."""
        return ""
