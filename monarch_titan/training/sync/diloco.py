"""Outer steps: replicas train independently and average their updates every ``sync_steps`` steps.

DiLoCo (https://arxiv.org/abs/2311.08105). With g the global parameters of the last outer step and p_i those of replica
i after its inner steps, each replica contributes the pseudo-gradient d_i = g - p_i, and

    d = sum_i(w_i d_i) / sum_i(w_i)        one all-reduce of a flat buffer, see OuterSync._begin
    g <- outer_optimizer(g, d)             by default SGD with Nesterov momentum, see ``training.sync.outer_optimizer``
    p_i <- (1 - alpha) g + alpha p_i       alpha is 0 by default

w_i is the share of its window's tokens that the replica has trained: 1 unless it has rejoined within the window
(``training.state.rejoin``) or is slow (``training.sync.pace``). It is 0 after healing in a quorum, which copies a
peer's parameters: they would count twice.
``local_sgd`` is the same with plain SGD at learning rate 1, where g - mean(g - p_i) is the mean of the parameters.

With F fragments (https://arxiv.org/abs/2501.18512), one fragment is synchronised every ``sync_steps / F`` steps. The
buffer, the global parameters and the momentum are float32 on the parameters' device: 12 bytes per local parameter
during an outer step, 8 in between. FP8 error feedback adds 4 bytes for ``Fragment.residual``, the replica's last
quantization error, which is added to its next pseudo-gradient.

With a delay, the buffer is sent that many inner steps before the outer step while training continues. The updates of
these steps are only in p_i, so they have weight alpha, and the committed data position is the one at sending time.

Float buffers, such as router biases, are averaged with the same weights. A replica whose parameters are not finite
fails instead of sending them. The buffer also carries the fingerprints of ``training.sync.comparison``.

After the last inner step, every fragment that was trained since its last outer step takes another, with no delay and
alpha 0. All replicas thus end with the same model for any number of steps.

An attempt that loses a peer leaves g and p_i unchanged. The survivors retry with the same pseudo-gradients, so none of
them loses a window.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch

from monarch_titan.runtime import tasks
from monarch_titan.store.snapshot import identity
from monarch_titan.titan import installed
from monarch_titan.training.sync.comparison import Comparison
from monarch_titan.training.sync.exchange import Exchange, PendingSum
from monarch_titan.training.sync.fragments import FloatBuffers, Fragment, split
from monarch_titan.training.sync.global_request import MAX_STEPS_CUT
from monarch_titan.training.sync.outer_optimizer import outer_optimizer, ramped_momentum
from monarch_titan.training.tensors import digest, on_side_stream

if TYPE_CHECKING:
    from monarch_titan.options.sections import FaultTolerance, Float8Comm
    from monarch_titan.training.data_position import CommittedBatches, Position, Shards
    from monarch_titan.training.sync.quorum import ReplicaManager


@dataclass(frozen=True, kw_only=True, slots=True)
class SyncResult:
    """The result of one attempt at an outer step."""

    committed: bool
    contributed: bool
    weight: float = 1.0
    """Weight of the contribution, if there was one."""
    participants: int
    bytes: int
    seconds: float
    """Time for which the attempt blocked this rank."""
    position: Position
    """The data position up to which this replica contributed."""


@dataclass(kw_only=True, slots=True)
class _Pending:
    """An attempt whose exchange is under way."""

    fragment: Fragment
    buffer: torch.Tensor
    weight: float
    position: Position
    seconds: float
    """Time for which the attempt has blocked this rank so far."""
    attempt: Callable[[], PendingSum]
    """Waits for the exchange."""


class OuterSync:
    """Takes an outer step with the peers every ``sync_steps / num_fragments`` inner steps.

    Args:
        manager: TorchFT's manager, with synchronous quorum.
        model_parts: the modules whose parameters are synchronised. Tied parameters count once.
        batches: this rank's data.
        seen: the committed positions of all shards.
        report: called with the result of each attempt.
        at_end: returns whether the last inner step has been taken.
        schedule_position: returns the run's inner steps so far, and the length of its learning-rate schedule.
        float8: options for sending pseudo-gradients with one byte per element.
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
        schedule_position: Callable[[], tuple[int, int]],
        float8: Float8Comm | None = None,
    ) -> None:
        self._manager, self._batches, self._seen, self._report = manager, batches, seen, report
        self._config, self._at_end, self._schedule_position = config, at_end, schedule_position
        # named_parameters() gives a tied parameter once; pipeline stages on one rank never share any.
        parameters: list[tuple[str, torch.Tensor]] = [
            (installed.trainer().canonical_fqn(name), parameter)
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
        self._buffers, self._comparison = FloatBuffers(model_parts), Comparison(manager, seen)
        self.interval = config.interval
        """Inner steps between consecutive outer steps of any fragment."""
        self.on_step: Callable[[], None] = lambda: None
        """Called after an inner step is counted and before its outer step. It may count skipped steps."""
        self.make_room: Callable[[], None] = lambda: None
        """Called before a quorum, in which a snapshot and the exchange's buffer need memory."""
        self._steps = 0
        self._synced_fragments = 0
        """Outer steps since the last inner step."""
        self._cut = False
        """Whether the last inner step ended the window early."""
        self._pending: _Pending | None = None
        self._saved: set[str] | None = None
        """Names in the checkpoint that is being loaded."""
        for index, fragment in enumerate(self.fragments):
            manager.register_state_dict_fn(f"outer_{index}", fragment.load_state_dict, fragment.state_dict)
        manager.register_state_dict_fn("buffers", self._buffers.load_state_dict, self._buffers.state_dict)
        manager.register_state_dict_fn("window", self._load_window, lambda: (self._steps, self._synced_fragments))

    def _load_window(self, window: tuple[int, int]) -> None:
        self._steps, self._synced_fragments = window

    def window_state(self) -> dict[str, Any]:
        """Return the position in the window, the weights of the fragments and the last averages of the buffers."""
        fragments = [(part.contributes, part.steps, part.skipped) for part in self.fragments]
        window = self._steps, self._synced_fragments
        return {"window": window, "fragments": fragments, "buffers": self._buffers.state_dict()}

    def load_window_state(self, state: dict[str, Any]) -> None:
        """Restore the result of this replica's ``window_state``, after the fragments' states."""
        self._load_window(state["window"])
        self._buffers.load_state_dict(state["buffers"])
        for part, saved in zip(self.fragments, state["fragments"], strict=True):
            part.contributes, part.steps, part.skipped = saved

    def parameters_to_discard(self) -> dict[Hashable, torch.Tensor]:
        """Return ``identity`` -> global value for the parameters that a replica replaces right after it has healed."""
        if self._alpha or self._delay or len(self.fragments) > 1:
            return {}
        return {identity(shard): globals_ for shard, globals_ in self.fragments[0].float32_parameters()}

    def restart_from_globals(self) -> None:
        """Set the parameters to the global ones, and count each fragment's steps since its outer step as skipped."""
        for fragment in self.fragments:
            steps = fragment.steps
            fragment.restore()
            fragment.steps = fragment.skipped = steps

    @property
    def exchanging(self) -> bool:
        """Whether an exchange runs alongside the inner steps."""
        return self._pending is not None

    @property
    def has_local_steps(self) -> bool:
        """Whether any fragment has taken inner steps since its last outer step."""
        return any(fragment.steps for fragment in self.fragments)

    @property
    def steps_to_quorum(self) -> int:
        """Inner steps until this window's quorum."""
        return self.interval - self._delay - self._steps

    def count_steps(self, steps: int, *, trained: bool) -> None:
        """Advance in the window. Steps that were not trained lower this replica's weight."""
        self._steps += steps
        self._synced_fragments = 0
        for fragment in self.fragments:
            fragment.steps += steps
            fragment.skipped += 0 if trained else steps

    def begin_step(self) -> None:
        """Do nothing: replicas are independent within a window."""

    def end_step(self, cut: bool = False, *, trained: bool = True) -> None:
        """Count an inner step, then start the exchange or take the outer step if either is due.

        Args:
            cut: end the window now, see ``cut_window``.
            trained: whether the step had data.
        """
        self._cut = False
        self.count_steps(1, trained=trained)
        self.on_step()
        if cut:
            self.cut_window()
        self.join_if_due()

    def cut_window(self) -> None:
        """Make the last inner step the end of the window, unless its exchange has already started."""
        self._cut = self._pending is None and self.interval - self._steps <= MAX_STEPS_CUT

    def join_if_due(self) -> None:
        """Start the exchange or take the outer step if either is due."""
        ends = self._cut or (self._at_end() and self._synced_fragments < len(self.fragments))
        if ends or self._steps >= self.interval - (self._delay if self._pending is None else 0):
            self.join()

    def join(self) -> None:
        """Join the next quorum and, once its outer step is due, retry that step until it commits.

        Raises FloatingPointError if our parameters are not finite. The manager may raise TooManyFailedCommits
        and TooFewReplicas.
        """
        with self._manager.waiting():
            if self._pending is None:
                self._begin()
            if self._is_due():
                self._finish()
            self.sync_remaining_fragments()

    def sync_remaining_fragments(self) -> None:
        """After the last inner step, synchronise each fragment that was trained since its last outer step."""
        while self._at_end() and self._synced_fragments < len(self.fragments):
            if self._pending is None:
                self._begin()
            self._finish()

    def _is_due(self) -> bool:
        """Return whether a started outer step must be completed now."""
        return self._delay == 0 or self._steps >= self.interval or self._at_end() or self._cut

    @property
    def steps_cut(self) -> int:
        """Inner steps of the window that remain when the outer step that starts now is completed."""
        return min(max(0, self.interval - self._steps), MAX_STEPS_CUT) if self._is_due() else 0

    def _begin(self) -> None:
        """Join the next quorum and start the exchange.

        The buffer holds the pseudo-gradient, its weight, the float buffers, the batch counts and the fingerprints.
        """
        for part in self.fragments:
            part.require_finite()
        self.make_room()
        self._manager.start_quorum()
        begin = time.monotonic()
        if self._manager.healed:
            self._batches.rejoin()
        # Choose the fragment after the quorum, because healing changes the outer step.
        fragment = self.fragments[self._manager.current_step() % len(self.fragments)]
        weight, position = fragment.weight, self._batches.present.position()
        sizes = self._sizes(fragment)
        buffer = fragment.pseudo_gradient(extra=sum(sizes[2:]))
        _, _, floats, counts, fingerprints = buffer.split(sizes)
        if weight:
            self._buffers.write(floats)
            floats *= weight
        self._seen.write(counts, position.shard, position.drawn, position.ended)
        self._write_fingerprint(fingerprints, fragment)

        def exchange() -> PendingSum:
            return self._exchange.sum(buffer, fragment.numel, fragment.residual)

        self._pending = _Pending(
            fragment=fragment,
            buffer=buffer,
            weight=weight,
            position=position,
            seconds=time.monotonic() - begin,
            attempt=exchange if self._is_due() else tasks.start(on_side_stream(exchange), "outer step").result,
        )

    def _sizes(self, fragment: Fragment) -> list[int]:
        return [fragment.numel, 1, self._buffers.size, self._seen.size, self._comparison.size]

    def _planned_end(self) -> tuple[int, float | None]:
        """Return the last step of this window and the momentum of its outer step, if that has a ramp.

        A stop cuts the window at a different step in each replica, but its planned end is the same in all.
        """
        step, total_steps = self._schedule_position()
        last = step - self._steps + self.interval
        return last, ramped_momentum(self._config, last, total_steps)

    def _write_fingerprint(self, part: torch.Tensor, fragment: Fragment) -> None:
        """Cover all fragments: before its turn, a wrong one could reach a checkpoint or a healing peer."""
        (step, momentum), checksums = self._planned_end(), [each.checksum() for each in self.fragments]
        settings = momentum, self._alpha, fragment.settings(without=() if momentum is None else ("momentum",))
        changed = checksums != [each.committed_checksum for each in self.fragments]
        self._comparison.write(part, step=step, settings=settings, checksum=sum(checksums), changed=changed)

    def _finish(self) -> None:
        """Complete the pending outer step, retrying with a new quorum if it fails."""
        assert self._pending is not None
        while not self._commit(self._pending):
            self._begin()
            if not self._is_due():
                return  # we have healed from a peer that is still within its sync delay

    def _commit(self, pending: _Pending) -> bool:
        begin, fragment = time.monotonic(), pending.fragment
        attempt, self._pending = pending.attempt(), None
        _, weight, floats, counts, fingerprints = pending.buffer.split(self._sizes(fragment))
        self._comparison.check(fingerprints)
        committed = self._manager.should_commit()
        if committed:
            _, momentum = self._planned_end()
            self._steps = 0
            self._synced_fragments += 1
            attempt.commit()
            self._seen.read(counts)
            self._buffers.read(floats, weight)
            if not self._seen.finite or weight > 0:  # momentum must not move the parameters in windows without data
                fragment.step(pending.buffer, momentum)
            fragment.committed_checksum = fragment.checksum()
            fragment.restore(0.0 if self._at_end() else self._alpha)
            pending.buffer.untyped_storage().resize_(0)  # the finished collective refers to it until the next one
        self._report(
            SyncResult(
                committed=committed,
                contributed=pending.weight > 0,
                weight=pending.weight,
                participants=self._manager.num_participants(),
                bytes=attempt.bytes,
                seconds=pending.seconds + time.monotonic() - begin,
                position=pending.position,
            )
        )
        return committed

    def state_dict(self) -> dict[str, Any]:
        """Return the state to checkpoint: position in the window, global parameters and outer optimizer."""
        state: dict[str, Any] = {
            "steps": self._steps,
            "contributes": [fragment.contributes for fragment in self.fragments],
        }
        state["fragment_steps"] = [fragment.steps for fragment in self.fragments]
        state["skipped_steps"] = [fragment.skipped for fragment in self.fragments]
        for fragment in self.fragments:
            state |= fragment.tensors()
        return {name: value for name, value in state.items() if self._saved is None or name in self._saved}

    def expect(self, names: Iterable[str]) -> None:
        """Limit ``state_dict`` to the entries of a checkpoint with these keys, in order to load it.

        Missing entries, for example after a change of the outer optimizer, start as in a new run.
        """
        self._saved = {name.partition("sync.")[2] for name in names}
        for fragment in self.fragments:
            fragment.expect_state(self._saved)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a checkpoint. Its tensors have already been loaded in place."""
        self._saved, self._steps = None, state.get("steps", 0)
        contributes = state.get("contributes", [True])
        if len(contributes) != len(self.fragments):  # num_fragments has changed
            contributes = [all(contributes)] * len(self.fragments)
        for fragment, flag in zip(self.fragments, contributes, strict=True):
            fragment.contributes = flag
        counts = list(zip(state.get("fragment_steps", []), state.get("skipped_steps", []), strict=True))
        if len(counts) != len(self.fragments):
            counts = [(self._steps, 0)] * len(self.fragments)
        for fragment, (steps, skipped) in zip(self.fragments, counts, strict=True):
            fragment.steps, fragment.skipped = steps, skipped
            fragment.committed_checksum = fragment.checksum()

    def digest(self) -> str:
        """Return a hash of the global parameters and the float buffers."""
        parameters = digest(tensor for fragment in self.fragments for tensor in fragment.globals)
        return parameters + self._buffers.digest()

    def checksum(self) -> str:
        """Return a weaker hash than ``digest`` that is at hand, of the state after the last outer step."""
        return f"{sum(fragment.committed_checksum for fragment in self.fragments):x}{self._buffers.digest()}"

    def optimizer_digest(self) -> str:
        """Return a hash of the outer optimizer's state."""
        return digest(tensor for fragment in self.fragments for tensor in fragment.optimizer_tensors())
