"""The interface of a replica's synchronisation. ``diloco`` and ``synchronous`` implement it with peers."""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass, field, replace
from typing import NamedTuple, TypeAlias

import torch

from monarch_titan.options.sections import Float8Comm
from monarch_titan.quorum.all_reduce import QuorumAllReduce
from monarch_titan.quorum.attempt import AttemptOutcome, SumAttempt
from monarch_titan.quorum.frozen_parameters import HAVE_CHANGED, FrozenParameters
from monarch_titan.quorum.manager import PeersFinished, ReplicaManager
from monarch_titan.quorum.outliers.base import BaseGuard
from monarch_titan.quorum.outliers.meter import StepLoss, WeightDrift
from monarch_titan.quorum.replica_comparison import StateDamaged
from monarch_titan.quorum.state_server import MANAGER
from monarch_titan.rank.data_position import CommittedBatches, DataPosition, ShardReader
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.rank.missed_steps import MemberWork, WindowWork
from monarch_titan.rank.state_parts import StatePart, StateScope
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.rank.weight_edits import WeightEdits

Request: TypeAlias = Callable[[], GlobalRequest]
"""Returns this replica's request for an attempt at an outer step. All ranks call it together."""


class StepTokens(NamedTuple):
    """The size of an inner step, in tokens that count in the loss, or else in micro-batches."""

    counted: torch.Tensor | int
    """A tensor stays on its device until it is needed, so that no step waits for it."""
    full: int
    """Size of a step without masked labels, with all replicas present."""


NO_TOKENS = StepTokens(0, 1)


@dataclass(frozen=True, kw_only=True, slots=True)
class SyncResult:
    """The result of one attempt at an outer step."""

    outcome: AttemptOutcome
    contributed: bool
    weight: float = 1.0
    """Share of the window's steps that this replica has trained, if it contributed."""
    participants: int
    bytes: int
    seconds: float
    """Time for which the attempt blocked this rank."""
    position: DataPosition
    """The data position up to which this replica contributed."""
    error: str | None = None
    """Reason that it did not commit."""
    agreed: GlobalRequest = field(default_factory=GlobalRequest)
    """The merged request of all members, if it committed."""
    steps_behind: int = 0
    """Steps by which another member has trained further in a window that ended early."""
    window: WindowWork | None = None
    """The work of all members, if it committed."""
    steps_to_repeat: int = 0
    """Steps of a dropped window, if the replica goes back to its start."""
    waiting_seconds: float = 0.0
    """Time for which this rank has waited for the attempt's quorum; 0 if it has healed in it."""
    update_norm: torch.Tensor | None = None
    """Norm of the replica's pseudo-gradient; None where gradients are averaged."""
    has_edits: bool = False
    """Whether a user's code has edited the weights of any member in this window."""

    @property
    def committed(self) -> bool:
        """Whether it counts as an outer step."""
        return self.outcome is not AttemptOutcome.RETRY


class ReplicaSync:
    """The synchronisation of a replica without peers, which never takes an outer step.

    All ranks of a replica call each method together. The methods are in the order of ``TrainLoop.step``.
    """

    has_peers = False
    averages_gradients = False
    """Whether each step has a quorum before its forward pass, and an exchange before its optimizer step."""
    interval = 1
    """Inner steps between two exchanges."""
    window = 0
    """Inner steps in which the replicas train apart, or 0 if they never do."""

    _step_share = 1.0

    edits = WeightEdits(())
    """Only an outer step needs to know them."""

    def parts(self) -> list[StatePart]:
        """Return its parts of the state."""
        return []

    def join_quorum(self) -> None:
        """Join the quorum of the next exchange, and heal if this replica is behind. A second call does nothing."""

    def note_share(self, share: float) -> None:
        """Note the size of this replica's steps, in planned ones: with fewer hosts, or with a fixed global batch."""
        self._step_share = share

    def begin_passes(self, tokens: Callable[[], StepTokens]) -> None:
        """Note that a step's forward and backward passes begin. ``tokens`` may be called during them."""

    def measure_step(self, loss: StepLoss) -> None:
        """Note the loss and the gradients of a step, to tell outliers."""

    def after_backward(self, tokens: StepTokens, request: Request) -> Iterator[SyncResult]:
        """Take a step's complete gradients into account, and yield the attempts to average them that fail."""
        yield from ()

    def end_step(self) -> None:
        """Note that the trainer's step has returned or raised."""

    def count_steps(self, steps: int, *, trained: bool) -> None:
        """Advance in the window. Steps that were not trained lower this replica's weight."""

    def skip_to_quorum(self) -> int:
        """Advance to the end of this window without training, and return the number of steps."""
        return 0

    def cut_window(self) -> None:
        """Make the last inner step the end of the window, unless its exchange has already started."""

    def outer_steps(self, request: Request) -> Iterator[SyncResult]:
        """Yield each attempt at the outer steps that are due. The caller applies one before it asks for the next."""
        yield from ()

    def begin_window(self) -> None:
        """Begin the window after a committed outer step, once the clock has the step of all members."""

    def restart_from_globals(self) -> None:
        """Set the parameters without edits to the global ones, and count the window's steps so far as skipped."""

    def start_from_parameters(self) -> None:
        """Before the run's first step, make the present parameters the global ones."""

    def end_without_commit(self) -> None:
        """After TooFewReplicas, move to a step at which all members can save."""

    def leave_peers(self) -> None:
        """Prepare to save the state that was loaded as the only replica, without a quorum."""

    def help_peer_heal(self) -> bool:
        """After the last step, join one quorum so that a peer can heal. Return True if this replica healed instead."""
        return False

    def wait_for_all_ranks(self) -> None:
        """Wait for this replica's other ranks, for longer than a collective may."""

    # Where it stands --------------------------------------------------------------------------------------------------

    @property
    def needs_peer_state(self) -> bool:
        """Whether this replica has to heal in a quorum before it can train."""
        return False

    @property
    def window_is_over(self) -> bool:
        """Whether the next quorum comes before another inner step."""
        return False

    @property
    def exchanging(self) -> bool:
        """Whether an exchange runs alongside the inner steps."""
        return False

    @property
    def has_local_steps(self) -> bool:
        """Whether the parameters have inner steps that no outer step has taken yet."""
        return False

    @property
    def steps_cut(self) -> int:
        """Inner steps of the window that remain when the outer step that starts now is completed."""
        return 0

    @property
    def outer_step(self) -> int:
        """Number of committed outer steps."""
        return 0

    @property
    def lineage(self) -> str:
        """Hash of the members and data positions of these outer steps."""
        return ""

    @property
    def healed(self) -> bool:
        """Whether the last quorum replaced this replica's state by a peer's."""
        return False

    @property
    def healing_transport(self) -> str:
        """The transport by which that state has arrived."""
        return ""

    @property
    def rank_and_size(self) -> tuple[int, int]:
        """This replica's rank in the last quorum, and the size of that quorum."""
        return 0, 1

    # For copies, checkpoints and comparisons --------------------------------------------------------------------------

    def is_healthy(self, *, for_copy: bool = False) -> bool:
        """Return whether this rank's state may be saved: it is no outlier's, and no silent data corruption shows."""
        return True

    def before_last_save(self) -> None:
        """Repair a state that may not be saved. Raises StateDamaged if that takes a restart."""

    def spoils_copies(self, error: BaseException) -> bool:
        """Return whether an error of training reports damage to memory that this rank's copies share."""
        return False

    def steps_before_spikes(self) -> list[int]:
        """Return the last healthy step before each spike whose loss has not returned. Any thread may ask."""
        return []

    def savers(self) -> tuple[str, dict[int, int]]:
        """Return a name for the last quorum, and replica -> attempt for the members that save its outer step."""
        return "", {}

    def participants(self) -> int:
        """Return the number of replicas in the last quorum."""
        return 1

    def peers_have_same_model(self, *, last: bool) -> bool:
        """Return whether the parameters are equal in all members. ``last``: the run has ended."""
        return False

    def equal_tensors(self) -> dict[Hashable, torch.Tensor]:
        """Return the ``identity`` of each parameter that equals its global value -> that value."""
        return {}

    def copy_growth(self, *, at_outer_steps: bool) -> int:
        """Return the bytes to add to twice the present state's size, to fit two later copies. It may be negative."""
        return 0

    def digest(self) -> str:
        """Return a hash of the state that all replicas share."""
        return ""

    def bias_digest(self) -> str:
        """Return a hash of the routing biases that all members share, if ``digest`` does not cover them."""
        return ""

    def checksum(self) -> str:
        """Return a hash of the shared state that is quicker and weaker than ``digest``."""
        return ""

    def optimizer_digest(self) -> str:
        """Return a hash of the outer optimizer's state."""
        return ""


class PeerSync(ReplicaSync):
    """The common part of all ways to synchronise with peers.

    Args:
        manager: TorchFT's manager, with synchronous quorum.
        batches: this rank's data.
        consumed: the committed positions of all shards.
        float8: options for sending one byte per element.
        guard: by default, one that looks for no outliers.
    """

    has_peers = True

    def __init__(
        self,
        manager: ReplicaManager,
        clock: StepClock,
        batches: ShardReader,
        consumed: CommittedBatches,
        float8: Float8Comm | None,
        guard: BaseGuard | None,
        frozen: FrozenParameters,
    ) -> None:
        self._guard = guard or BaseGuard(consumed)
        self._frozen = frozen
        self._manager = manager
        self._clock = clock
        self._batches = batches
        self._consumed = consumed
        self._exchange = QuorumAllReduce(manager, float8)
        self._in_quorum = False
        """Whether it has joined a quorum whose exchange has not started."""
        self._waited = 0.0
        """``SyncResult.waiting_seconds`` of the last quorum."""

    def parts(self) -> list[StatePart]:
        manager = self._manager  # in a quorum, TorchFT transfers this part itself
        own = StatePart(MANAGER, StateScope.ALL & ~StateScope.QUORUM, manager.state_dict, manager.load_state_dict)
        return [own, *self._guard.parts(), *self._frozen.parts()]

    def join_quorum(self) -> None:
        if self._in_quorum:
            return
        began = time.monotonic()
        try:
            self._manager.start_quorum(stand_ins=self._stand_ins)
        except PeersFinished:
            self._batches.rejoin()
            raise
        if self._manager.healed:
            if self._guard.skips_batches:
                self._batches.drop_after(self._batches.present.position())
            else:
                self._batches.rejoin()
            self._after_healing()
        self._in_quorum = True
        self._waited = 0.0 if self._manager.healed else time.monotonic() - began

    def _after_healing(self) -> None:
        """Complete a state that the quorum has brought from the peers."""

    def _stand_ins(self) -> dict[Hashable, torch.Tensor]:
        """Return ``identity`` -> another tensor, for the tensors that a healing peer replaces right away."""
        return {}

    def measure_step(self, loss: StepLoss) -> None:
        self._guard.note_step(loss)

    def _drift(self) -> WeightDrift | None:
        """Return the drift of the weights from their global values, if these exist."""
        return None

    def _begin_attempt(self, request: GlobalRequest, *, contributes: bool, trained: float) -> SumAttempt:
        self._in_quorum = False
        work = MemberWork(planned=request.replicas, position=self._clock.position, trained=trained)
        position = self._batches.present.position()
        if len(self._consumed.counts) > 1:
            self._manager.announce_position(position.shard, position.drawn, position.state)
        return SumAttempt(
            self._manager,
            self._consumed,
            self._guard,
            position=position,
            request=request,
            contributes=contributes,
            work=work,
            same_step=bool(self.window) and self._clock.passes_all_steps,
        )

    def _decide(self, attempt: SumAttempt, window_steps: int) -> SyncResult:
        """Decide an attempt whose buffer is summed. The caller applies the outcome to the weights, and adds the time.

        Args:
            window_steps: this replica's steps since the last outer step.
        """
        outcome = attempt.decide()
        result = SyncResult(
            outcome=outcome,
            contributed=attempt.contributes and outcome is not AttemptOutcome.DROPPED,
            participants=self._manager.num_participants(),
            bytes=attempt.buffer.bytes,
            seconds=0.0,
            position=attempt.position,
            error=self._manager.failure_reason() if outcome is AttemptOutcome.RETRY else None,
            agreed=attempt.agreed,
            steps_behind=0 if outcome is AttemptOutcome.RETRY else attempt.request.steps_cut - attempt.agreed.steps_cut,
            window=None if outcome is AttemptOutcome.RETRY else attempt.window(outcome),
            waiting_seconds=self._waited,
        )
        return self._drop_batches(result, window_steps) if outcome is AttemptOutcome.DROPPED else result

    def _drop_batches(self, result: SyncResult, window_steps: int) -> SyncResult:
        """Continue after the batches of a dropped window or before them, and decide whether its steps are repeated."""
        repeats = not (result.agreed.saves or result.agreed.ends)  # the earlier step may have a checkpoint already
        if self._guard.skips_data:
            self._batches.drop_after(result.position)
            repeats = repeats and self._clock.step + result.steps_behind < self._clock.last_step
        else:
            self._batches.rejoin()
            result = replace(result, position=self._batches.present.position())
        return replace(result, steps_behind=0, steps_to_repeat=window_steps) if repeats else result

    def _memory_fault(self, *, for_copy: bool = False) -> str:
        """Describe any silent data corruption in this rank's state, or return an empty string."""
        return "" if self._frozen.are_intact(user_may_change=True) else HAVE_CHANGED

    def _fault(self, *, for_copy: bool = False) -> str:
        objection = self._guard.objection(self._drift(), self._batches.present.shard)
        return objection or self._memory_fault(for_copy=for_copy)

    def is_healthy(self, *, for_copy: bool = False) -> bool:
        return not self._fault(for_copy=for_copy)

    def before_last_save(self) -> None:
        if fault := self._fault():
            raise StateDamaged(f"its last state cannot be saved: {fault}")

    def steps_before_spikes(self) -> list[int]:
        return self._guard.steps_before_spikes()

    def leave_peers(self) -> None:
        self._manager.leave_peers()

    def help_peer_heal(self) -> bool:
        return self._manager.help_peer_heal(self._stand_ins)

    def wait_for_all_ranks(self) -> None:
        self._manager.on_all_ranks(True)

    @property
    def needs_peer_state(self) -> bool:
        return self._manager.must_heal

    @property
    def outer_step(self) -> int:
        return self._manager.current_step()

    @property
    def lineage(self) -> str:
        return self._consumed.lineage

    @property
    def healed(self) -> bool:
        return self._manager.healed

    @property
    def healing_transport(self) -> str:
        return self._manager.server.transport

    @property
    def rank_and_size(self) -> tuple[int, int]:
        return self._manager.rank_and_size

    def savers(self) -> tuple[str, dict[int, int]]:
        if self._manager.alone:
            return super().savers()
        return f"quorum {self._manager.client.group_id}", self._manager.savers()

    def participants(self) -> int:
        return 1 if self._manager.alone else self._manager.num_participants()
