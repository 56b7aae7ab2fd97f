"""Outer steps: replicas train alone and average what they have learned every ``sync_steps`` steps.

DiLoCo (https://arxiv.org/abs/2311.08105). With g the global parameters of the last outer step and p_i those of replica
i after its inner steps, each replica gives the pseudo-gradient d_i = g - p_i, and

    d = sum_i(w_i d_i) / sum_i(w_i)        one all-reduce of a flat buffer, with more at its end: see _attempt
    g <- outer_optimizer(g, d)             unless configured SGD, learning rate 0.7, Nesterov momentum 0.9
    p_i <- (1 - alpha) g + alpha p_i       alpha is 0 unless configured

w_i is 1, or 0 for a replica that has just healed: its parameters are a copy of a peer's, which would count twice.
``local_sgd`` is the same with plain SGD at learning rate 1, where g - mean(g - p_i) is the mean of the parameters.

With F fragments (https://arxiv.org/abs/2501.18512) one of them takes its turn every ``sync_steps / F`` steps. The
flat buffer is float32, and so are the global parameters, which live on the parameters' device next to the momentum:
12 bytes a parameter and rank shard during an outer step, 8 between two. With a delay the buffer is sent that many
inner steps before the outer step is taken, while the replica trains: what it learns meanwhile is in p_i and so counts
alpha, and what g learned from is its data up to there. Where replicas exchange FP8, what each of them
lost in the last exchange (``Fragment.residual``) takes 4 more: it is its own, added to what it gives next.

Float buffers, such as router biases, are set to their mean with the same weights. A replica whose parameters are no
longer finite fails rather than give them to the others.

After the last inner step come the outer steps of all fragments that have been trained since their own, without a delay
and with alpha 0: whatever the number of steps, all replicas end with one model.

An attempt that fails because a peer was lost in it leaves g and p_i as they were: the next one, among those who live,
takes the same pseudo-gradients, and nobody loses a window.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch

from monarch_titan import titan, upstream
from monarch_titan.control import tasks
from monarch_titan.training.exchange import Exchange, PendingSum
from monarch_titan.training.fragments import FloatBuffers, Fragment, outer_optimizer, split
from monarch_titan.training.tensors import digest

if TYPE_CHECKING:
    from monarch_titan.options.sections import FaultTolerance, Float8Comm
    from monarch_titan.training.data_position import CommittedBatches, Position, Shards
    from monarch_titan.training.quorum import ReplicaManager


@dataclass(frozen=True, kw_only=True, slots=True)
class SyncResult:
    """How an attempt at an outer step ended."""

    committed: bool
    contributed: bool
    participants: int
    bytes: int
    seconds: float
    """In which this rank has done nothing else."""
    position: Position
    """In the data, up to which it was given."""


@dataclass(kw_only=True, slots=True)
class _Pending:
    """An attempt whose exchange is under way."""

    fragment: Fragment
    buffer: torch.Tensor
    contributed: bool
    position: Position
    seconds: float
    """That it has taken so far."""
    attempt: Callable[[], PendingSum]
    """Waits for the exchange."""


@functools.cache
def _own_stream(device: int) -> torch.Stream:
    """One, because memory that is freed on a stream is kept for it."""
    return torch.Stream(device)


def _on_its_own_stream(call: Callable[[], PendingSum]) -> Callable[[], PendingSum]:
    """``call``, behind what an accelerator has been given until now and beside what it will be given.

    On the stream of the thread that trains, the next step would wait for the exchange.
    """
    if upstream.accelerator() is None:
        return call
    device = torch.accelerator.current_device_index()
    stream = _own_stream(device)
    stream.wait_stream(torch.accelerator.current_stream())

    def run() -> PendingSum:
        torch.accelerator.set_device_index(device)
        with stream:
            result = call()
        stream.synchronize()
        return result

    return run


class OuterSync:
    """Takes an outer step with the peers every ``sync_steps / num_fragments`` inner steps.

    Args:
        manager: TorchFT's manager, with synchronous quorum.
        model_parts: the modules whose parameters are synchronised; tied parameters once.
        batches: where this rank is in its data.
        seen: how far the global parameters are in everybody's.
        report: told how an attempt ended.
        at_end: whether the last inner step has been taken.
        float8: whether and how pseudo-gradients travel with one byte an element.
    """

    def __init__(
        self,
        manager: ReplicaManager,
        model_parts: list[torch.nn.Module],
        config: FaultTolerance,
        batches: Shards,
        seen: CommittedBatches,
        report: Callable[[SyncResult], None],
        at_end: Callable[[], bool],
        float8: Float8Comm | None = None,
    ) -> None:
        self._manager, self._batches, self._seen, self._report = manager, batches, seen, report
        self._at_end = at_end
        # named_parameters() gives a tied parameter once; pipeline stages on one rank never share any.
        parameters: list[tuple[str, torch.Tensor]] = [
            (titan.canonical_fqn(name), parameter)
            for model in model_parts
            for name, parameter in model.named_parameters()
        ]
        outer = outer_optimizer(config)
        self._alpha, self._delay = config.fragment_update_alpha, config.fragment_sync_delay
        device = parameters[0][1].device
        self.fragments = [Fragment(part, outer, device) for part in split(parameters, config.num_fragments)]
        self._exchange = Exchange(manager, float8)
        for fragment in self.fragments:
            fragment.residual = self._exchange.new_residual(fragment.numel, device)
        self._buffers = FloatBuffers(model_parts)
        self.interval = config.interval
        """Inner steps between two outer steps, of whichever fragment."""
        self._steps = 0
        self._settled = 0
        """Outer steps since the last inner step."""
        self._pending: _Pending | None = None
        self._saved: set[str] | None = None
        """Names in the checkpoint that is being loaded."""
        for index, fragment in enumerate(self.fragments):
            manager.register_state_dict_fn(f"outer_{index}", fragment.load_state_dict, fragment.state_dict)
        manager.register_state_dict_fn("buffers", self._buffers.load_state_dict, self._buffers.state_dict)
        manager.register_state_dict_fn("window", self._load_window, lambda: (self._steps, self._settled))

    def _load_window(self, window: tuple[int, int]) -> None:
        self._steps, self._settled = window

    def begin_step(self) -> None:
        """Nothing: replicas are alone inside a window."""

    def end_step(self) -> None:
        """Count an inner step; send what is to be sent before the end of a window, and take the outer step at it."""
        self._steps += 1
        self._settled = 0
        if self._at_end() or self._steps >= self.interval - (self._delay if self._pending is None else 0):
            self.join()

    def join(self) -> None:
        """Be in the next quorum, and take its outer step as soon as the peers do: with as many attempts as it needs.

        Raises FloatingPointError when our parameters are not finite; the manager raises NeverCommits.
        """
        with self._manager.waiting():
            if self._pending is None:
                self._begin()
            if self._is_due():
                self._finish()
            self.sync_remaining_fragments()

    def sync_remaining_fragments(self) -> None:
        """At the end, take an outer step for each fragment that has been trained since its own."""
        while self._at_end() and self._settled < len(self.fragments):
            if self._pending is None:
                self._begin()
            self._finish()

    def _is_due(self) -> bool:
        """Whether an outer step that has begun is to be taken at once."""
        return self._delay == 0 or self._steps >= self.interval or self._at_end()

    def _begin(self) -> None:
        """Give our pseudo-gradient to whoever is in the next quorum.

        The all-reduced buffer holds it, its weight, the float buffers and the counts of batches.
        """
        for part in self.fragments:
            part.require_finite()
        self._manager.start_quorum()
        begin = time.monotonic()
        if self._manager.healed:
            self._batches.rejoin()
        # After the quorum: healing changes the outer step, and with it whose turn it is.
        fragment = self.fragments[self._manager.current_step() % len(self.fragments)]
        contributed, position = fragment.contributes, self._batches.present.position()
        sizes = self._sizes(fragment)
        buffer = fragment.pseudo_gradient(extra=sum(sizes[2:]))
        _, _, floats, counts = buffer.split(sizes)
        if contributed:
            self._buffers.write(floats)
        self._seen.write(counts, position.shard, position.drawn)

        def exchange() -> PendingSum:
            return self._exchange.sum(buffer, fragment.numel, fragment.residual)

        self._pending = _Pending(
            fragment=fragment,
            buffer=buffer,
            contributed=contributed,
            position=position,
            seconds=time.monotonic() - begin,
            attempt=exchange if self._is_due() else tasks.start(_on_its_own_stream(exchange), "outer step").result,
        )

    def _sizes(self, fragment: Fragment) -> list[int]:
        return [fragment.numel, 1, self._buffers.size, self._seen.size]

    def _finish(self) -> None:
        """Take the outer step that has begun, or if it fails the same one with others. Nothing is lost then."""
        assert self._pending is not None
        while not self._commit(self._pending):
            self._begin()
            if not self._is_due():
                return  # we have healed from a peer that is training meanwhile

    def _commit(self, pending: _Pending) -> bool:
        begin, fragment = time.monotonic(), pending.fragment
        attempt, self._pending = pending.attempt(), None
        committed = self._manager.should_commit()
        if committed:
            self._steps = 0
            self._settled += 1
            attempt.commit()
            _, weight, floats, counts = pending.buffer.split(self._sizes(fragment))
            self._seen.read(counts)
            self._buffers.read(floats, weight)
            fragment.step(pending.buffer)
            fragment.restore(0.0 if self._at_end() else self._alpha)
        self._report(
            SyncResult(
                committed=committed,
                contributed=pending.contributed,
                participants=self._manager.num_participants(),
                bytes=attempt.bytes,
                seconds=pending.seconds + time.monotonic() - begin,
                position=pending.position,
            )
        )
        return committed

    def state_dict(self) -> dict[str, Any]:
        """What a checkpoint needs besides the model: where the window is, global parameters and momentum."""
        state = {"steps": self._steps, "contributes": [fragment.contributes for fragment in self.fragments]}
        for fragment in self.fragments:
            state |= fragment.tensors()
        return {name: value for name, value in state.items() if self._saved is None or name in self._saved}

    def expect(self, names: Iterable[str]) -> None:
        """Have ``state_dict`` give what a checkpoint with these names has, to be loaded into.

        The rest begins as in a new run: the run had other options, such as another outer optimizer.
        """
        self._saved = {name.partition("sync.")[2] for name in names}
        for fragment in self.fragments:
            fragment.expect_state(self._saved)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Go on where the checkpoint was taken; its tensors are loaded in place."""
        self._saved, self._steps = None, state.get("steps", 0)
        contributes = state.get("contributes", [True])
        if len(contributes) != len(self.fragments):  # the model was divided otherwise
            contributes = [all(contributes)] * len(self.fragments)
        for fragment, own in zip(self.fragments, contributes, strict=True):
            fragment.contributes = own

    def digest(self) -> str:
        """Hash of the global parameters and of the buffers that go with them."""
        parameters = digest(tensor for fragment in self.fragments for tensor in fragment.globals)
        return parameters + self._buffers.digest()

    def optimizer_digest(self) -> str:
        """Hash of what the outer optimizer knows."""
        return digest(tensor for fragment in self.fragments for tensor in fragment.optimizer_tensors())
