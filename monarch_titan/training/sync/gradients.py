"""``semi_sync_method = "none"``: replicas average their gradients at every step, as in data parallelism.

The quorum forms before the forward pass. After the backward pass, one all-reduce sums a flat float32 buffer with all
gradients, the weight, the batch counts and the fingerprints. If a peer fails in it, the survivors retry with the same
gradients. If the peers commit without this replica, it loads their state, which includes its gradients if they arrived,
and continues at their step.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import torch

from monarch_titan.training.sync.comparison import Comparison
from monarch_titan.training.sync.diloco import SyncResult
from monarch_titan.training.sync.exchange import Exchange
from monarch_titan.training.tensors import digest, has_finite_norm, local, quick_checksum, sharded

if TYPE_CHECKING:
    from monarch_titan.options.sections import Float8Comm
    from monarch_titan.training.data_position import CommittedBatches, Shards
    from monarch_titan.training.sync.quorum import ReplicaManager


class StepSuperseded(Exception):
    """The peers committed this step and we have loaded their state, so the step must be abandoned."""


class NoGradients(Exception):
    """No replica had data for this step. It is committed, and the optimizer must not take it."""


class GradientSync:
    """Averages gradients over the replicas in quorum at every step.

    Args:
        manager: TorchFT's manager, with synchronous quorum.
        model_parts: the modules whose gradients are averaged.
        batches: this rank's data.
        seen: the committed positions of all shards.
        report: called with the result of each attempt.
        float8: options for sending gradients with one byte per element. There is no error feedback.
    """

    interval = 1
    """Inner steps per commit."""
    steps_cut = 0
    """A window of one step cannot end early."""
    has_local_steps = False
    """Each step ends with equal parameters."""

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
        self._comparison = Comparison(manager, seen)
        self._in_quorum = False
        self._result: SyncResult | None = None
        self.weight = 1.0
        """Micro-batches of this step, relative to a step with all replicas present."""

    def begin_step(self) -> None:
        """Join the step's quorum. A replica that is behind heals here."""
        if not self._in_quorum:
            with self._manager.waiting():
                self._join()
        self._in_quorum = False

    def _join(self) -> None:
        self._manager.start_quorum()
        if self._manager.healed:
            self._batches.rejoin()

    def average(self) -> None:
        """Replace each gradient by its mean over the quorum, and commit. Call it after the last backward pass.

        Raises StepSuperseded if this replica healed meanwhile, and FloatingPointError if a gradient is not finite.
        Raises NoGradients if the data of all members has ended.
        """
        gradients = [local(parameter.grad) for parameter in self._parameters() if parameter.grad is not None]
        if not (has_finite_norm(gradients) or all(gradient.isfinite().all() for gradient in gradients)):
            raise FloatingPointError("gradients are not finite in this step")
        with self._manager.waiting():
            while not self._attempt(gradients):
                self._join()
                if self._manager.healed:
                    self._in_quorum = True
                    raise StepSuperseded

    def _parameters(self) -> list[torch.nn.Parameter]:
        return [parameter for model in self._model_parts for parameter in sharded(model).parameters()]

    def _attempt(self, gradients: list[torch.Tensor]) -> bool:
        begin = time.monotonic()
        device = gradients[0].device if gradients else torch.device("cpu")
        sizes = [1, self._seen.size, self._comparison.size]
        tail = torch.zeros(sum(sizes), dtype=torch.float32, device=device)
        _, counts, fingerprints = tail.split(sizes)
        position = self._batches.present.position()
        # Batches from a shard that another replica still owns do not count.
        tail[0] = weight = self.weight if self._seen.reads(position.shard) else 0.0
        self._seen.write(counts, position.shard, position.drawn, position.ended)
        checksum = quick_checksum(self._parameters())
        self._comparison.write(fingerprints, step=self._manager.current_step(), settings=None, checksum=checksum)
        buffer = torch.cat([*(gradient.reshape(-1).float() for gradient in gradients), tail])
        if weight != 1.0:
            buffer[: -tail.numel()] *= weight
        attempt = self._exchange.sum(buffer, buffer.numel() - tail.numel())
        *sums, tail = buffer.split([*(gradient.numel() for gradient in gradients), tail.numel()])
        _, counts, fingerprints = tail.split(sizes)
        self._comparison.check(fingerprints)
        committed = self._manager.should_commit()
        if committed:
            self._seen.read(counts)
            weights = tail[0] if tail[0] > 0 else 1.0  # all weights may be 0
            for gradient, total in zip(gradients, sums, strict=True):
                gradient.copy_((total / weights).view(gradient.shape))
        result = SyncResult(
            committed=committed,
            contributed=weight > 0,
            participants=self._manager.num_participants(),
            bytes=attempt.bytes,
            seconds=time.monotonic() - begin,
            position=position,
        )
        if committed:
            self._result, without_data = result, self._seen.finite and not tail[0]
            buffer.untyped_storage().resize_(0)  # the finished collective refers to it until the next one
            if without_data:
                raise NoGradients
        else:
            self._report(result)
        return committed

    def end_step(self, cut: bool = False, *, trained: bool = True) -> None:
        """Report the committed step, now that the optimizer has applied it."""
        if self._result is not None:
            self._report(self._result)
        self._result = None

    def window_state(self) -> dict[str, Any]:
        """Return an empty state: a window has one step."""
        return {}

    def load_window_state(self, state: dict[str, Any]) -> None:
        """Do nothing: there is no state."""

    def sync_remaining_fragments(self) -> None:
        """Do nothing: each step ends with equal parameters."""

    def state_dict(self) -> dict[str, Any]:
        """Return an empty state: the model holds everything."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Do nothing: there is no state."""

    def expect(self, names: Iterable[str]) -> None:
        """Do nothing: there is no state."""

    def digest(self) -> str:
        """Return a hash of the parameters, which are also the global parameters."""
        return digest(self._parameters())

    def checksum(self) -> str:
        """Return a weaker and quicker hash than ``digest``."""
        return f"{quick_checksum(self._parameters()):x}"

    def optimizer_digest(self) -> str:
        """Return an empty string: there is no outer optimizer."""
        return ""
