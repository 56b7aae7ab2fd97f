"""Outer steps: replicas train independently and average their updates every ``sync_steps`` steps.

DiLoCo (https://arxiv.org/abs/2311.08105). With g the global parameters of the last outer step and p_i those of replica
i after its inner steps, each replica contributes the pseudo-gradient d_i = g - p_i, and

    d = sum_i(w_i d_i) / sum_i(w_i)        one all-reduce of a flat buffer, see ``quorum.buffer``
    g <- outer_optimizer(g, d)             by default SGD with Nesterov momentum, see ``outer_optimizer.py``
    p_i <- (1 - alpha) g + alpha p_i       alpha is 0 by default

w_i is the number of tokens in the replica's loss, divided by that of full steps since its last outer step: 1 unless
labels are masked, or it has skipped steps because it is slow (``quorum.window_timer``) or has healed. Every healing
starts from p_i = g, with the steps so far skipped. Frozen parameters take no part.
With ``orthogonalize``, each replica first changes the matrices of d_i: see ``diloco.orthogonalize``.
A parameter that a user's code has edited (``rank.weight_edits``) or frozen since gets the plain mean.
``local_sgd`` gives that to all, with plain SGD at learning rate 1: g - mean(g - p_i) is the mean of the parameters.

With F fragments (https://arxiv.org/abs/2501.18512), one fragment is synchronised every ``sync_steps / F`` steps. The
global parameters and the momentum are float32: 8 bytes per local parameter, on the GPU or in host memory
(``outer_state_placement.py``). FP8 error feedback adds 4 bytes for ``OuterState.residual``, the replica's last
quantization error, which is added to its next pseudo-gradient. The buffer takes the 4 bytes of the gradients.

With a delay, the buffer is sent that many inner steps before the outer step while training continues. The updates of
these steps are only in p_i, so they have weight alpha, and the committed data position is the one at sending time.

Float buffers, such as router biases, are averaged with the same weights. A replica whose parameters are not finite
fails instead of sending them. ``quorum.attempt`` checks the sum, and ``outer_check.py`` the new g.

After the last inner step, every fragment that was trained since its last outer step takes another, with no delay and
alpha 0. All replicas thus end with the same model for any number of steps.

A window that ends early, as at a stop, is followed by a shorter one, so outer steps stay at multiples of the interval.
Its members may be at different steps. They skip to the furthest, or train up to it and try again if they have to pass
every step.

An attempt that loses a peer leaves g and p_i unchanged. The survivors retry with the same pseudo-gradients, so none of
them loses a window.
"""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, replace

import torch
from torch.distributed import ReduceOp

from monarch_titan.control.in_memory_checkpoint_rules import MEMORY_SHARE
from monarch_titan.diloco.float_buffers import FloatBuffers
from monarch_titan.diloco.fragments import Fragment, ParameterSurvey, split
from monarch_titan.diloco.orthogonalize import Orthogonalizer
from monarch_titan.diloco.outer_check import OuterStepCheck
from monarch_titan.diloco.outer_optimizer import is_custom, outer_optimizer, ramped_momentum
from monarch_titan.diloco.outer_state import FLOAT32_BYTES, OuterState, sizes_of
from monarch_titan.diloco.outer_state_placement import OuterStatePlacement
from monarch_titan.diloco.stored_state import StoredState
from monarch_titan.diloco.summed_edits import SummedEdits
from monarch_titan.diloco.window import Window
from monarch_titan.errors import ConfigError
from monarch_titan.options.sections import FaultTolerance, Float8Comm
from monarch_titan.quorum.all_reduce import QuorumAllReduce, has_error_feedback
from monarch_titan.quorum.attempt import AttemptOutcome, SumAttempt
from monarch_titan.quorum.buffer import SumBuffer
from monarch_titan.quorum.frozen_parameters import HAVE_CHANGED, FrozenParameters
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.quorum.outliers.base import BaseGuard
from monarch_titan.quorum.outliers.meter import WeightDrift
from monarch_titan.quorum.replica_comparison import HAS_CHANGED, SharedState, StateChanged, StateDamaged
from monarch_titan.quorum.replica_sync import PeerSync, Request, StepTokens, SyncResult
from monarch_titan.rank.data_position import CommittedBatches, ShardReader
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.state_parts import StatePart
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.rank.tensors import (
    digest,
    from_all_ranks,
    local,
    on_device,
    on_side_stream,
    quick_checksum,
    wait_for_stream,
)
from monarch_titan.rank.weight_edits import WeightEdits
from monarch_titan.runtime import tasks
from monarch_titan.snapshots.serialization import identity
from monarch_titan.titan import installed
from monarch_titan.titan.model.matrices import block_matrices

FROZEN_CHANGED = f"{HAVE_CHANGED}; if your code changes them, set fault_tolerance.sync_frozen_parameters = true"


@dataclass(kw_only=True, slots=True)
class _Pending:
    """An attempt whose exchange is under way."""

    fragment: Fragment
    attempt: SumAttempt
    share: float
    """Share of the window's steps that this replica has trained."""
    norm: torch.Tensor
    seconds: float
    """Time for which the attempt has blocked this rank so far."""
    wait_for_sum: Callable[[], None]
    edits: SummedEdits
    is_exact: bool
    """Whether edits have turned FP8 off for this sum."""


class DiLoCo(PeerSync):
    """Takes an outer step with the peers every ``sync_steps / num_fragments`` inner steps.

    Args:
        model_parts: the modules whose parameters are synchronised. Tied parameters count once.
        frozen: the frozen parameters. They are not synchronised, unless ``sync_frozen_parameters`` is set.
        may_edit_weights: whether the job has a callback or a trainer of its own.
        compares_exactly: whether the members compare every bit of the outer state, and not only quick checksums.
        saves_residuals: see ``StoredState``.
        writer: provides the host memory for the outer state.
        saving_bytes, cuda_graphs: see ``OuterStatePlacement``.
        awaits_state: see ``OuterState``.
    """

    def __init__(
        self,
        manager: ReplicaManager,
        clock: StepClock,
        model_parts: list[torch.nn.Module],
        config: FaultTolerance,
        batches: ShardReader,
        consumed: CommittedBatches,
        float8: Float8Comm | None = None,
        *,
        frozen: Sequence[torch.Tensor] = (),
        has_user_code: bool = False,
        may_edit_weights: bool = False,
        compares_exactly: bool = False,
        saves_residuals: bool = True,
        guard: BaseGuard | None = None,
        writer: SnapshotWriter | None = None,
        saving_bytes: int = 0,
        cuda_graphs: bool = False,
        awaits_state: bool = False,
    ) -> None:
        frozen = () if config.sync_frozen_parameters else frozen
        kept = FrozenParameters(frozen, has_user_code=has_user_code)
        super().__init__(manager, clock, batches, consumed, float8, guard, kept)
        self._config = config
        self._may_freeze = has_user_code
        self._compares_exactly = compares_exactly
        self._alpha = config.fragment_update_alpha
        self.interval = self.window = config.interval
        # named_parameters() gives a tied parameter once; pipeline stages on one rank never share any.
        parameters: list[tuple[str, torch.Tensor]] = [
            (installed.trainer().canonical_fqn(name), parameter)
            for model in model_parts
            for name, parameter in model.named_parameters()
        ]
        self._device = parameters[0][1].device
        outer = outer_optimizer(config)
        left_out = set(map(id, frozen))
        groups = [
            [each for each in group if id(each[1]) not in left_out] for group in split(parameters, config.num_fragments)
        ]
        self.edits = WeightEdits([each for group in groups for each in group] if may_edit_weights else ())
        self._parameters = [parameter for group in groups for _, parameter in group]
        numels = [[local(parameter).numel() for _, parameter in group] for group in groups]
        self._sizes = sizes_of(config, float8, numels)
        self._placement = OuterStatePlacement(
            config, writer, self._device, sum(self._sizes.tensors), saving_bytes, cuda_graphs=cuda_graphs
        )
        self._states = [
            OuterState(
                group,
                outer,
                self._device,
                has_residual=float8 is not None and has_error_feedback(float8, sum(sizes)),
                host=self._placement.host_memory(),
                awaits_state=awaits_state,
            )
            for group, sizes in zip(groups, numels, strict=True)
        ]
        self.fragments = [Fragment(state) for state in self._states]
        self._orthogonalizers: dict[Fragment, Orthogonalizer] = {}
        if config.outer_optimizer.orthogonalize:
            matrices = block_matrices(model_parts, frozen=True)  # a user's code may unfreeze them
            for fragment, group in zip(self.fragments, groups, strict=True):
                self._orthogonalizers[fragment] = Orthogonalizer(
                    group, matrices, config.outer_optimizer.orthogonal_gain
                )
        self._buffers = FloatBuffers(model_parts)
        self._window = Window(clock, config)
        self.stored = StoredState(self.fragments, self._buffers, self._window, saves_residuals=saves_residuals)
        self._pending: _Pending | None = None

    # Inner steps -----------------------------------------------------------------------------------------------------

    def after_backward(self, tokens: StepTokens, request: Request) -> Iterator[SyncResult]:
        self._frozen.note_step()
        self._placement.note_passes()
        for fragment in self.fragments:
            fragment.count_tokens(*tokens)
        yield from ()

    def count_steps(self, steps: int, *, trained: bool) -> None:
        self._window.move_to(self._window.steps + steps, synced_fragments=0)
        # A replica that heals at the start of a delay trains in a shard that a peer still owns. Those batches come
        # again after the outer step, and count then.
        if trained and self._consumed.reads(self._batches.present.shard):
            self._batches.uncounted_steps += steps * self._step_share
        for fragment in self.fragments:
            fragment.steps += steps
            fragment.skipped += 0 if trained else steps

    def skip_to(self, step: int, *, on_all_ranks: bool = True) -> None:
        """Advance to a later step of this window without training."""
        if (steps := step - self._clock.step) > 0:
            self.count_steps(steps, trained=False)
            self._clock.skip(steps, on_all_ranks=on_all_ranks)
            # With the old step, a returning peer that sees us wait for a quorum would think the window ended early.
            self._manager.publish_step(step)

    def skip_to_quorum(self) -> int:
        before = self._clock.step
        self.skip_to(self.quorum_step)
        return self._clock.step - before

    def cut_window(self) -> None:
        self._window.cut(is_exchanging=self.exchanging)

    def start_from_parameters(self) -> None:
        for state in self._states:
            state.start_from_parameters()
        self._buffers.start_from_buffers()
        self.edits.reset()

    def restart_from_globals(self) -> None:
        edited = self.edits.names()
        for fragment in self.fragments:
            fragment.restart(kept=edited)
        self.edits.reset(edited)

    @property
    def quorum_step(self) -> int:
        return self._window.quorum_step

    @property
    def window_is_over(self) -> bool:
        # A replica that has just healed in a quorum is one of its members. If it trained a window first, the others
        # would wait for it in their sum until that times out.
        return self._pending is None and (self._in_quorum or self._window.is_over)

    @property
    def exchanging(self) -> bool:
        return self._pending is not None

    @property
    def has_local_steps(self) -> bool:
        return any(fragment.steps for fragment in self.fragments)

    @property
    def steps_cut(self) -> int:
        return self._window.steps_cut

    # The outer step --------------------------------------------------------------------------------------------------

    def _after_healing(self) -> None:
        """Bring all ranks to the same step.

        Each rank may have healed from a different peer, and a stop ends the window at a different step in each peer.
        """
        steps = from_all_ranks(self._clock.step)
        self.skip_to(max(steps), on_all_ranks=False)
        # Rank 0 has the state of a user's trainer at step 103, and rank 1 that of another peer at 106. If we kept both,
        # rank 0 would lack whatever that code does in steps 104 to 106. Those peers now train up to the same step and
        # try again, and we heal a second time in that quorum.
        if self._clock.passes_all_steps and min(steps) < max(steps):
            self._manager.discard_state()

    def outer_steps(self, request: Request) -> Iterator[SyncResult]:
        """Start the exchange if the window is over, and yield each attempt to commit it once that is due.

        Raises FloatingPointError if our parameters are not finite. The manager may raise TooManyFailedCommits,
        PeersFinished and TooFewReplicas.
        """
        # The gradients may go to host memory to make room for the buffer. If they came back after each attempt, the
        # GPU would hold them and the buffer of a failed attempt together. So they stay there until the last attempt.
        with contextlib.ExitStack() as until_the_end:
            while self.window_is_over or (self._pending is not None and self._window.must_commit):
                wait_for_stream()  # a kernel of the step that hangs would otherwise pass for a wait for peers
                with self._manager.waiting():
                    if self._pending is None:
                        self._check_parameters()
                        self.join_quorum()
                        self._placement.reconsider(self._states, self._parameters)
                        until_the_end.enter_context(self._placement.room_for_exchange(self._parameters))
                        self._pending = self._send(request())
                    if self._window.must_commit:  # otherwise training continues during the exchange
                        yield self._commit(self._pending)

    def _check_parameters(self) -> None:
        for fragment in self.fragments:
            fragment.require_finite()
            fragment.state.repair_residual()
        changed = not self._frozen.are_intact()
        # Code that changes frozen parameters usually does so from the first window, and gets the error below, which
        # names the option. A later change is more likely a flipped bit: the replica restarts, and loads intact ones.
        if changed and self.outer_step > 0:
            raise StateDamaged(FROZEN_CHANGED)
        if changed:
            rule = "be true if frozen parameters change during training"
            raise ConfigError.must("fault_tolerance.sync_frozen_parameters", rule, False)

    def _send(self, request: GlobalRequest) -> _Pending:
        """Begin an attempt. With a delay, its sum runs in the background."""
        begin = time.monotonic()
        # We have trained batches that this outer step cannot commit, so we go back, and join the sum with a weight of
        # 0. Either a peer has taken over our shard during a long absence, and they would be trained twice. Or they fell
        # into the last delay with no trained step since, and would count as read without an update.
        if self._has_void_batches():
            self._give_up_window()
            # In the second case, they are the last batches of finite data. The steps of this delay would read them
            # again without a weight, and so would those of every later window. They would never be committed.
            if not self._window.must_commit:
                self.skip_to(min(self._window.planned_end, self._clock.last_step))
        # Choose the fragment after the quorum, because healing changes the outer step.
        fragment = self.fragments[self._manager.current_step() % len(self.fragments)]
        attempt = self._begin_attempt(request, contributes=fragment.share > 0, trained=self._batches.uncounted_steps)
        replicas = len(self._consumed.counts)
        edits = SummedEdits(self.edits, self._manager, fragment, replicas, self._device, may_freeze=self._may_freeze)
        # FP8 would round an edit: a pruned weight would keep a few percent.
        is_exact = edits.exist and self._exchange.quantizes(fragment.state.numel)
        buffer = SumBuffer(
            self._manager, QuorumAllReduce(self._manager, None) if is_exact else self._exchange, self._device
        )
        attempt.use(buffer, fragment.state.numel, self._terms(fragment) | edits.terms())
        surveys = [
            each.write_pseudo_gradient(buffer.values) if each is fragment else each.survey() for each in self.fragments
        ]
        attempt.note_state(self._shared_state(fragment, surveys), self._drift(surveys))
        # The norm is only reported, but it takes a collective over our ranks. After the vote, ranks that wait in it for
        # one that hangs in the outer optimizer would seem to wait for peers, and the hang detector would miss that.
        norm = fragment.norm(buffer.values)
        # Without a weight we send zeros. The guard's limit may be infinite, and 0 times that would be NaN.
        limit = fragment.weight * self._guard.largest_update if fragment.weight else 0.0
        # The guard has measured the update by now. Afterwards, a damaged one would have the spectrum of any other.
        if (orthogonalizer := self._orthogonalizers.get(fragment)) is not None:
            limit = orthogonalizer.apply(fragment.state.views(buffer.values), limit)
            fragment.rewrite(buffer.values, edits.sent | fragment.frozen())
        limit *= edits.prepare(buffer.values)
        if not is_exact:
            fragment.cancel_frozen_residual(buffer.values)
        store_residual = None if (feedback := fragment.state.feedback) is None else feedback.store
        exchange = functools.partial(buffer.sum, None if is_exact else fragment.state.residual, limit, store_residual)
        return _Pending(
            fragment=fragment,
            attempt=attempt,
            share=fragment.share,
            norm=norm,
            seconds=time.monotonic() - begin,
            wait_for_sum=exchange
            if self._window.must_commit
            else tasks.start(on_side_stream(exchange), "outer step").result,
            edits=edits,
            is_exact=is_exact,
        )

    def _has_void_batches(self) -> bool:
        """Return whether this outer step would count batches without their update, or take an update without them.

        After a long absence, a replica owns no shard until its next outer step. And the batches of a delay have no
        weight if no trained step has followed them.
        """
        if self._guard.skips_batches:  # they are meant to count as read without an update
            return False
        has_weight = any(fragment.share for fragment in self.fragments)
        if self._consumed.reads(self._batches.present.shard):
            return self._batches.is_ahead and not has_weight
        # A checkpoint within the window has the weights of such batches, but not their position.
        return self._batches.is_ahead or has_weight

    def _terms(self, fragment: Fragment) -> dict[str, torch.Tensor]:
        sizes = {"weight": 1, "share": 1, "float buffers": self._buffers.size}
        terms = {name: torch.zeros(size, dtype=torch.float32, device=self._device) for name, size in sizes.items()}
        # If all our labels were masked, the weight is 0 and the share is not. That share would lower FP8's smallest
        # divisor, although we add nothing to the sum.
        if weight := fragment.weight:
            terms["weight"].fill_(weight)
            terms["share"].fill_(fragment.share)
            self._buffers.write(terms["float buffers"])
            terms["float buffers"] *= weight
        return terms

    def _drift(self, surveys: Sequence[ParameterSurvey] = ()) -> WeightDrift:
        def distance() -> torch.Tensor:
            distances = [each.distance for each in surveys] or [each.distance() for each in self.fragments]
            return functools.reduce(torch.maximum, distances)

        steps = max(fragment.steps - fragment.skipped for fragment in self.fragments)
        has_gaps = any(fragment.skipped for fragment in self.fragments)
        return WeightDrift(distance, steps, has_gaps=has_gaps, is_edited=bool(self.edits.names()))

    def _momentum(self) -> float | None:
        """Return the momentum of this window's outer step, if that has a ramp."""
        in_schedule = self._window.planned_end - self._clock.added_steps - self._clock.schedule_start
        return ramped_momentum(self._config, in_schedule, self._clock.schedule_steps)

    def _shared_state(self, fragment: Fragment, surveys: Sequence[ParameterSurvey]) -> SharedState:
        """Return the state that the members compare in the outer step of ``fragment``.

        The checksum covers all fragments. Otherwise a corrupted fragment could reach a checkpoint or a healing peer
        before its own outer step.
        """
        momentum = self._momentum()
        checksums = [each.checksums(survey.signature) for each, survey in zip(self._states, surveys, strict=True)]
        settings = momentum, self._alpha, fragment.state.settings(without=() if momentum is None else ("momentum",))
        changed = checksums != [each.committed for each in self._states]
        checksum = sum(map(sum, checksums)) + quick_checksum(self._frozen.parameters)
        if self._compares_exactly:
            # Float buffers may differ after a resume within a window, and the sum is about to average them.
            tensors = (tensor for each in self._states for tensor in (*each.globals, *each.optimizer_tensors()))
            checksum += int(digest(on_device(tensors, self._device)), 16)
        return SharedState(step=self._window.planned_end, settings=settings, checksum=checksum, changed=changed)

    def _commit(self, pending: _Pending) -> SyncResult:
        """Wait for the exchange and vote. If it commits, update the global parameters and start from them."""
        begin = time.monotonic()
        pending.wait_for_sum()
        self._pending = None
        edits = pending.edits
        if self._manager.exchanged():
            edits.read(pending.attempt.buffer)
        # A stop has reached us at step 103, and a peer has pruned at 105. Our weights would dilute that edit.
        pending.attempt.same_step |= edits.in_any_fragment
        result = self._decide(pending.attempt, min(fragment.steps for fragment in self.fragments))
        if result.outcome is AttemptOutcome.COMMITTED:
            with self.edits.watching(False):
                self._apply(pending, result.agreed)
        elif result.outcome is AttemptOutcome.DROPPED:
            self._drop_window()
        else:
            self.edits.reset(self.edits.names() | edits.sent)
        # The sum was refused because we have cut the window at step 103 and a peer at 106, and a user's trainer may not
        # skip steps. A retry at once would be refused for ever, so we first train up to 106. A replica that has
        # discarded its state does retry at once: it heals in that quorum, and so gets the peer's step.
        ahead = pending.attempt.steps_to_train
        self._window.note_attempt(result.outcome, 0 if ahead and self._manager.discarded else ahead)
        if not self._window.retries:
            pending.attempt.buffer.free()
            self._placement.after_exchange(FLOAT32_BYTES * pending.fragment.state.numel)
        seconds = pending.seconds + time.monotonic() - begin
        has_edits = edits.in_any_fragment
        return replace(result, weight=pending.share, update_norm=pending.norm, seconds=seconds, has_edits=has_edits)

    def _apply(self, pending: _Pending, agreed: GlobalRequest) -> None:
        """Take the outer optimizer's step. Raises StateDamaged if its result is wrong."""
        fragment = pending.fragment
        attempt = pending.attempt
        edits = pending.edits
        total = attempt.buffer
        (weight,) = total["weight"]
        self._buffers.read(total["float buffers"], weight)
        may_lack_data = self._consumed.finite or agreed.ends or self.edits.are_possible
        is_last = agreed.ends or self._clock.at_end
        alpha = 0.0 if is_last else self._alpha  # otherwise each replica would end with a share of its own parameters
        # If the data has ended in all members, the mean is 0, and the momentum alone would still move the parameters.
        # Reading the weight makes the host wait for the GPU, so only a run that may lack data does that.
        applies_mean = not may_lack_data or weight > 0
        unsent = edits.unsent(is_applied=bool(applies_mean))
        if applies_mean:
            divisor = fragment.divisor(weight, total["share"][0], is_exact=pending.is_exact)
            has_plain_means = bool(edits.edited or edits.frozen)
            check = OuterStepCheck(
                total.bound() / divisor, is_sgd=not is_custom(self._config), has_edits=has_plain_means
            )
            mean = total.values.div_(divisor)
            fragment.step(mean, self._momentum(), alpha, check, edited=edits.edited, frozen=edits.frozen, kept=unsent)
        else:
            fragment.restore(alpha, kept=unsent)
        self.edits.reset(unsent)
        self._batches.uncounted_steps -= attempt.work.trained
        if pending.is_exact and fragment.state.feedback is not None:  # the next sum would add it to a pruned weight
            fragment.state.feedback.clear()
        # The buffer left at step 18, and steps 19 and 20 are only in the parameters that alpha 0 has just replaced.
        # If the last checkpoint counted their batches as read, a resumed run would never train on them.
        if is_last and self._config.applied_delay and len(self.fragments) == 1:
            self._batches.present.return_to(attempt.position)
            self._batches.uncounted_steps = 0.0

    def _drop_window(self) -> None:
        """Return to the global state in all fragments, because the dropped steps have changed each of them."""
        for fragment in self.fragments:
            fragment.restore()
        self.edits.reset()
        self._buffers.restore()

    def begin_window(self) -> None:
        self._window.move_to(self._clock.step % self.interval, self._window.synced_fragments)

    def end_without_commit(self) -> None:
        """End within the window, at the step of the furthest member. A resumed run takes the outer step."""
        self._drop_if_wrong()
        if self._manager.alone:  # there is no quorum, so the sum below would have no process group
            return
        manager = self._manager
        # The order to end has reached one replica at step 103 and another at 106. Each would save a checkpoint of its
        # own step, and neither checkpoint would be complete.
        furthest = torch.tensor([self._clock.step], device=self._device)
        with manager.waiting():
            manager.allreduce(furthest, reduce_op=ReduceOp.MAX).wait()
            if manager.on_all_ranks(manager.exchanged()):
                self.skip_to(int(furthest))
        # We have healed in the quorum that was too small, whose error has skipped the rest of ``join_quorum``. The
        # weights are now the peer's, but the dataloader is where our own steps have left it. The checkpoint would count
        # these batches as trained, and a resumed run would skip them.
        if manager.healed:
            self._batches.rejoin()

    def before_last_save(self) -> None:
        if self._state_has_changed():
            raise StateChanged
        if fault := self._frozen_fault():
            raise StateDamaged(fault)
        self._drop_if_wrong()

    def _drop_if_wrong(self) -> None:
        if self._guard.drop_if_wrong(self._drift(), self._batches.present.shard):
            self.edits.reset()  # those parameters may have the damage
            self._give_up_window()

    def _give_up_window(self) -> None:
        """Return to the global state and to the committed position in the data."""
        self.restart_from_globals()
        self._buffers.restore()
        self._batches.rejoin()
        self._batches.begin_window()

    def _memory_fault(self, *, for_copy: bool = False) -> str:
        return HAS_CHANGED if self._state_has_changed(for_copy=for_copy) else self._frozen_fault()

    def _state_has_changed(self, *, for_copy: bool = False) -> bool:
        # A damaged state on the GPU must not replace the last intact copy. But a state in host memory is the very
        # memory that the earlier copy refers to, so refusing the new one would save nothing. The copy has the
        # checksums with it, and the next outer step finds the damage.
        return not all(state.check_memory() for state in self._states if not (for_copy and state.is_on_host))

    def _frozen_fault(self) -> str:
        # After the last outer step, a user's code may merge adapters into the frozen parameters.
        return "" if self._frozen.are_intact(user_may_change=self._clock.at_end) else FROZEN_CHANGED

    # For copies and comparisons --------------------------------------------------------------------------------------

    def parts(self) -> list[StatePart]:
        return [*super().parts(), *self.stored.parts(), *self.edits.parts()]

    def _stand_ins(self) -> dict[Hashable, torch.Tensor]:
        pairs = (pair for fragment in self.fragments for pair in fragment.float32_parameters())
        edited = set(map(identity, self.edits.shards().values()))
        return {identity(shard): globals_ for shard, globals_ in pairs if identity(shard) not in edited}

    def spoils_copies(self, error: BaseException) -> bool:
        return isinstance(error, StateChanged) and any(state.is_on_host for state in self._states)

    def peers_have_same_model(self, *, last: bool) -> bool:
        return not self.has_local_steps and (last or not self._alpha)

    def equal_tensors(self) -> dict[Hashable, torch.Tensor]:
        pairs = (pair for fragment in self.fragments for pair in fragment.equal_parameters() or ())
        return {identity(parameter): globals_ for parameter, globals_ in pairs}

    def copy_growth(self, *, at_outer_steps: bool) -> int:
        # Before the first outer step, the outer optimizer has no state. Both later copies will have it.
        present_moments = sum(moment.nbytes for state in self._states for moment in state.moments())
        growth = 2 * max(0, sum(self._sizes.moments) - present_moments)

        # Right after an outer step, the parameters equal the global ones, and that copy omits them. With a second
        # fragment, with alpha or with parameters of another dtype, some always differ.
        first = self.fragments[0]
        is_all_float32 = len(first.float32_parameters()) == len(first.state.globals)
        if at_outer_steps and len(self.fragments) == 1 and not self._alpha and is_all_float32:
            growth -= sum(self._sizes.globals)

        # A state that starts in host memory lowers the free memory that the copies are measured against, but only until
        # the first outer step. Without this credit, copies would stay off on a host where they fit.
        return growth - int(MEMORY_SHARE * sum(state.plain_host_bytes() for state in self._states))

    def digest(self) -> str:
        """Return a hash of the global parameters and the float buffers."""
        parameters = digest(tensor for state in self._states for tensor in state.globals_on_device())
        return parameters + self._buffers.digest()

    def checksum(self) -> str:
        """Return the checksum that the last outer step has computed."""
        return f"{sum(sum(state.committed) for state in self._states):x}{self._buffers.digest()}"

    def optimizer_digest(self) -> str:
        tensors = (tensor for state in self._states for tensor in state.optimizer_tensors())
        return digest(on_device(tensors, self._device))
