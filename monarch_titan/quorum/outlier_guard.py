"""Keeps wrong but finite numbers out of the global parameters.

Each member writes its statistics into its own row of the summed buffer, so all reach the same verdict (``rule``) and
the same ``response`` before they vote, without a further message between replicas.

- If members are left out, the sum is thrown away. They heal in the next quorum, which follows at once, and the members
  sum again with the weight 0 for them.
- If the window is dropped, the outer step commits without its sum, and all return to the global parameters.

A broken exchange may show the verdict to only some members. So a refused attempt changes no shared state: an outlier
tells its peers again in the attempt that commits.
"""

from __future__ import annotations

import math
import pickle
from collections.abc import Callable, Collection
from dataclasses import asdict, astuple, dataclass, field, replace

import torch

from monarch_titan.control.events import HAS_OUTLIER, BatchesCleared, Event, OutlierFound, SpikePersisted
from monarch_titan.control.restart_policy import RecoveryPolicy
from monarch_titan.options.sections import FaultTolerance
from monarch_titan.quorum.manager import ReplicaManager, StateIsWrong
from monarch_titan.quorum.outliers.base import BaseGuard
from monarch_titan.quorum.outliers.difference import LastingDifference
from monarch_titan.quorum.outliers.meter import StepLoss, WeightDrift, WindowMeter
from monarch_titan.quorum.outliers.response import SHARED_STATS, TRIES, OutlierResponse, keep_data, skip_data
from monarch_titan.quorum.outliers.rows import COLUMNS, MemberRole, MemberRow
from monarch_titan.quorum.outliers.rule import (
    OVERFLOW,
    USER_CHANGE,
    Excess,
    HealthyBaseline,
    OutlierVerdict,
    WindowStatistics,
    WindowStats,
    damage,
    excess,
    judge,
)
from monarch_titan.quorum.outliers.suspects import SuspectShards, SuspectWindow
from monarch_titan.quorum.replica_comparison import StateDamaged
from monarch_titan.rank.data_position import CommittedBatches, DataPosition
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.rank.state_parts import StatePart, StateScope
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.rank.tensors import significant

ON_PURPOSE = '; if your code does that on purpose, set monarch.recovery.outliers = "report"'


@dataclass(slots=True)
class SpikeHistory:
    """The last step with healthy weights, now and before each spike whose loss has not returned.

    A loss shows an update one step late, and may rise for a while below the limit. So a spike's cause may lie before
    the window with the alarm. Weights count as healthy if the next loss was no higher than the baseline.
    """

    healthy_step: int = 0
    healthy_loss: float = 0.0
    """The highest loss of the baseline at that step."""
    open: dict[int, float] = field(default_factory=dict)
    """``healthy_step`` -> ``healthy_loss`` for each spike whose loss has not returned."""

    def note_windows(self, windows: Collection[WindowStatistics], baseline: HealthyBaseline, began_after: int) -> None:
        """Note the trained windows of an outer step, before they enter the baseline."""
        if not windows:
            return
        loss = max(stats.loss for _, stats in windows)
        self.open = {step: before for step, before in self.open.items() if loss > before}
        usual = baseline.highest("loss")
        if all(stats.first_loss <= max(usual, baseline.losses.get(shard, math.inf)) for shard, stats in windows):
            self.healthy_step = began_after
            self.healthy_loss = usual or loss

    def note_alarm(self) -> None:
        """Note that one of these windows was an outlier."""
        self.open = self.open | {self.healthy_step: self.healthy_loss}


class OutlierGuard(BaseGuard):
    """Judges one rank's exchanges.

    Args:
        setting: describes the data and the optimizer. A baseline that was saved with another setting is dropped.
        has_further_state: returns whether the trainer has a state that may follow the weights, such as their average.
        report_skipped: reports this replica's batches up to a position as skipped, with a reason.
        checkpoint_until: returns the last saved step up to a step, if there is one.
    """

    def __init__(
        self,
        manager: ReplicaManager,
        clock: StepClock,
        consumed: CommittedBatches,
        meter: WindowMeter,
        config: FaultTolerance,
        policy: RecoveryPolicy,
        *,
        setting: str,
        has_user_code: bool,
        has_further_state: Callable[[], bool],
        report_skipped: Callable[[DataPosition, str], None],
        checkpoint_until: Callable[[int], int | None],
    ) -> None:
        super().__init__(consumed)
        self._manager = manager
        self._clock = clock
        self._meter = meter
        self._config = config
        self._policy = policy
        self._setting = setting
        self._has_user_code = has_user_code
        self._has_further_state = has_further_state
        self._report_skipped = report_skipped
        self._checkpoint_until = checkpoint_until
        self._acts = policy.outliers != "report"
        self._averages_gradients = config.semi_sync_method == "none"
        self.skips_data = policy.outliers == "skip"
        self.size = COLUMNS * len(consumed.counts)
        self._baseline = HealthyBaseline()
        self._suspects = SuspectShards()
        self._spikes = SpikeHistory()
        self._difference = LastingDifference(consumed.replica, config.interval)
        self._sent_steps = 0
        self._rows: dict[int, MemberRow] = {}
        self._verdict = OutlierVerdict({})
        self._response = OutlierResponse()
        self._left_out: tuple[int, MemberRow] | None = None
        """The number of outer steps when this replica was last an outlier, and its row since then."""

    def parts(self) -> list[StatePart]:
        return [StatePart("outliers", StateScope.ALL, self._save, self._load, is_data_position=True)]

    def _save(self) -> bytes:
        """Pickle built-in types only, so that no checkpoint depends on the name of a class."""
        baseline = asdict(self._baseline) | {"periods": [*map(tuple, self._baseline.periods)]}
        readers = {shard: astuple(suspect) for shard, suspect in self._suspects.readers.items()}
        return pickle.dumps(
            (self._setting, baseline, asdict(self._suspects) | {"readers": readers}, asdict(self._spikes))
        )

    def _load(self, state: bytes) -> None:
        setting, baseline, suspects, *spikes = pickle.loads(state)  # version 0.3.0 has saved no spikes
        self._meter.forget()
        self._spikes = SpikeHistory(**spikes[0]) if spikes else SpikeHistory()
        if setting == self._setting:
            self._baseline = HealthyBaseline(
                **baseline | {"periods": [WindowStats(*each) for each in baseline["periods"]]}
            )
            readers = {shard: SuspectWindow(*suspect) for shard, suspect in suspects["readers"].items()}
            self._suspects = SuspectShards(**suspects | {"readers": readers}) if self._acts else SuspectShards()

    def note_step(self, loss: StepLoss, norm: torch.Tensor | None = None) -> None:
        self._meter.note_step(loss, norm)

    # Before a save ---------------------------------------------------------------------------------------------------

    def objection(self, drift: WeightDrift | None, shard: int) -> str:
        return self._explain(found) if (found := self._excess_alone(drift, shard)) else ""

    def drop_if_wrong(self, drift: WeightDrift, shard: int) -> bool:
        if found := self._excess_alone(drift, shard):
            if self._may_be_in_further_state(found):
                raise StateDamaged(f"its last state cannot be saved: {self._explain(found)}")
            self._report_stats(found, shard, "left out" if drift.steps else "restored")
            self._meter.forget()
            self._meter.reset_optimizers(wholly="optimizer_norm" in found)
        return bool(found)

    def _excess_alone(self, drift: WeightDrift | None, shard: int) -> Excess:
        if not self._acts:
            return {}
        window = WindowStatistics(shard, self._meter.stats(drift))
        found = excess(window, self._baseline, [], has_user_code=self._has_user_code)
        # A high loss can wait for the verdict of the next outer step, but it must not cost a checkpoint.
        return damage(found, window.stats, self._baseline) if self._clock.committed or drift is None else found

    def steps_before_spikes(self) -> list[int]:
        return list(self._spikes.open)

    # An attempt at an outer step -------------------------------------------------------------------------------------

    def write(
        self, section: torch.Tensor, drift: WeightDrift | None, position: DataPosition, *, contributes: bool
    ) -> None:
        consumed = self._consumed
        stats = self._meter.stats(drift)
        batches = position.drawn - consumed.counts[position.shard] if consumed.reads(position.shard) else 0
        # The batches of a sync delay are in its weights, although they have no weight in this outer step.
        has_delayed_steps = batches and self._meter.steps and not self._averages_gradients
        role = MemberRole.TRAINED if contributes or has_delayed_steps else MemberRole.IDLE
        row = MemberRow(role, batches, WindowStatistics(position.shard, stats), self._clock.at_end)
        if (earlier := self._row_as_outlier) is not None and earlier.batches:
            row = replace(earlier, window=WindowStatistics(earlier.window.shard, stats))
        self._sent_steps = self._meter.steps
        self.largest_update = stats.largest_update if stats.largest_update < OVERFLOW else math.inf
        section.view(-1, COLUMNS)[consumed.replica] = torch.tensor(row.encode(), dtype=section.dtype)

    def check(self, section: torch.Tensor) -> None:
        rows = section.view(-1, COLUMNS).tolist() if self._manager.exchanged() else []
        self._rows = {replica: MemberRow.decode(row) for replica, row in enumerate(rows) if row[0]}
        others = {replica: row.window for replica, row in self._rows.items() if row.role is not MemberRole.TRAINED}
        self._verdict = judge(self._trained, others, self._baseline, has_user_code=self._has_user_code)
        self._response = self._respond()
        self.drops_window = self._response.drops_window
        if self._response.left_out:
            self._manager.refuse(HAS_OUTLIER)
        if self.drops_window and self._needs_restart():
            raise StateDamaged(f"no replica is healthy: {self._explain(self._own_excess)}")

    def _respond(self) -> OutlierResponse:
        if not self._acts:
            return OutlierResponse()
        if self.skips_data:
            return skip_data(self._verdict)
        damaged = {replica: self._damage_of(replica) for replica in self._verdict.outliers}
        return keep_data(self._verdict, self._rows, damaged, self._suspects, shares_state=self._averages_gradients)

    def _needs_restart(self) -> bool:
        """Return whether dropping the window cannot repair this replica."""
        if self._averages_gradients:  # no optimizer step can be taken back, but the copies are from before it
            return bool(self._own_excess.keys() & SHARED_STATS)
        if not self._own_excess:
            return False
        is_last_try = self._suspects.undone + 1 >= TRIES and not self.skips_data
        return is_last_try or self._may_be_in_further_state(self._damage_of(self._consumed.replica))

    def _may_be_in_further_state(self, damaged: Excess) -> bool:
        """Return whether wrong weights may have entered a state that a return to the global parameters leaves."""
        update, _ = damaged.get("largest_update", (0.0, 0.0))
        # A user's own edit would return after each restart, and only undone windows count towards training it.
        return update > (USER_CHANGE if self._has_user_code else 0.0) and self._has_further_state()

    def after_failure(self) -> None:
        if not (self._acts and self._manager.on_all_ranks(bool(self._response.left_out))):
            return
        row = self._rows[self._consumed.replica]
        is_left_out = self._consumed.replica in self._response.left_out
        if is_left_out:
            if self._row_as_outlier is not None:
                raise StateIsWrong("it is an outlier again right after healing")
            as_outlier = replace(
                row,
                role=MemberRole.LEFT_OUT,
                was_damaged=bool(self._damage_of(self._consumed.replica)),
                exceeded=tuple((name, value) for name, (value, _) in self._own_excess.items()),
            )
            self._left_out = self._manager.current_step(), as_outlier
            self._report_outlier("left out")
        if is_left_out or row.role is not MemberRole.TRAINED:
            self._manager.discard_state()

    @property
    def skips_batches(self) -> bool:
        row = self._row_as_outlier
        return row is not None and self._is_skipped(row)

    def commit(self, counts: torch.Tensor, position: DataPosition) -> GlobalRequest:
        if self.drops_window:
            self._drop()
        else:
            self._remember()
        is_undone = self.drops_window and not self.skips_data
        self._suspects.undone = self._suspects.undone + 1 if is_undone else 0
        if is_undone:
            return self._consumed.read(counts, undone=True)
        skippers = [replica for replica, row in self._rows.items() if self._is_skipped(row)]
        for replica, row in self._rows.items():
            if row.batches:
                self._note_batches(replica, row, is_skipped=replica in skippers)
        if self._consumed.replica in skippers:
            self._report_skipped(position, "spike" if self.drops_window else "outlier")
        agreed = self._consumed.read(counts, skipped=[self._rows[replica].window.shard for replica in skippers])
        self._suspects.swap_shards(self._consumed, self._trained)
        return self._limit_skipping(agreed) if skippers else agreed

    def _drop(self) -> None:
        self._report_outlier("window dropped" if self.skips_data else "window undone")
        self._meter.forget()
        if not self._averages_gradients:
            self._meter.reset_optimizers(wholly="optimizer_norm" in self._own_excess)

    def _remember(self) -> None:
        """Add the trained windows to the baseline, so that a lasting rise gives one alarm."""
        trained = self._trained
        config = self._config
        began_after = self._clock.step - config.interval - config.applied_delay
        self._spikes.note_windows(trained.values(), self._baseline, began_after)
        if trained.keys() & self._verdict.outliers.keys():
            self._spikes.note_alarm()
            self._report_outlier("trained" if self._acts else "none")
        if found := self._difference.note(trained):
            self._report_stats(found, trained[self._consumed.replica].shard, "differs")
        self._meter.forget(self._sent_steps)
        # An outlier that was only reported must not hide the next one.
        unconfirmed = () if self._acts or self._verdict.is_spike else self._verdict.outliers
        usual = [window for replica, window in trained.items() if replica not in unconfirmed]
        if usual:  # outer steps without data must not push the known windows out of the baseline
            self._baseline.add(usual, config.interval, config.sync_steps)
        if self._averages_gradients:
            self._baseline.unapplied_gradient_norm = max(
                (each.gradient_norm for _, each in trained.values()), default=0.0
            )
        self._baseline.note_losses(trained.values())

    def _is_skipped(self, row: MemberRow) -> bool:
        if not (self.skips_data and row.batches):
            return False
        return row.window.shard in self._suspects.readers if row.role is MemberRole.LEFT_OUT else self.drops_window

    def _note_batches(self, replica: int, row: MemberRow, *, is_skipped: bool) -> None:
        """Update the suspects with a member's batches."""
        shard = row.window.shard
        end = self._consumed.counts[shard] + row.batches
        if is_skipped:
            self._suspects.note_skipped(shard)
        if row.role is MemberRole.LEFT_OUT:
            self._suspects.note_left_out(shard, SuspectWindow(replica, end, row.exceeded, row.was_damaged))
        elif not is_skipped:
            suspect = self._suspects.note_trained(row.window, end)
            if suspect is not None and replica == self._consumed.replica and not self._own_excess:
                self._report(BatchesCleared(replica=replica, shard=shard, cause=suspect.cause(self._rows)))

    def _limit_skipping(self, agreed: GlobalRequest) -> GlobalRequest:
        """End the run if a shard was skipped for more than ``max_spike_steps`` further steps."""
        streaks = self._suspects.streaks
        windows = max(streaks.values())
        interval = self._config.interval
        if agreed.ends or (windows - 1) * interval < self._policy.max_spike_steps:
            return agreed
        shards = sorted(shard for shard, streak in streaks.items() if streak == windows)
        self._report(SpikePersisted(replica=self._consumed.replica, steps=windows * interval, shards=shards))
        streaks.clear()  # a resumed run skips as many again
        return replace(agreed, ends=True, interrupts=True)

    def _damage_of(self, replica: int) -> Excess:
        found = self._verdict.outliers[replica]
        damaged = damage(found, self._rows[replica].window.stats, self._baseline)
        for name in found.keys() & SHARED_STATS if self._averages_gradients else ():
            if any(name not in self._verdict.outliers.get(peer, ()) for peer in self._trained):
                damaged[name] = found[name]
        return damaged

    @property
    def _trained(self) -> dict[int, WindowStatistics]:
        return {replica: row.window for replica, row in self._rows.items() if row.role is MemberRole.TRAINED}

    @property
    def _own_excess(self) -> Excess:
        return self._verdict.outliers.get(self._consumed.replica, {})

    @property
    def _row_as_outlier(self) -> MemberRow | None:
        return self._left_out[1] if self._left_out and self._left_out[0] == self._manager.current_step() else None

    # Reports ---------------------------------------------------------------------------------------------------------

    def _explain(self, found: Excess) -> str:
        stats = (f"{name.replace('_', ' ')} {value:.3g} (limit {limit:.3g})" for name, (value, limit) in found.items())
        return ", ".join(reversed(list(stats))) + (ON_PURPOSE if self._has_user_code else "")

    def _report_outlier(self, action: str) -> None:
        if self._own_excess and (window := self._trained.get(self._consumed.replica)):
            in_all = self._verdict.is_spike and not self._response.left_out
            self._report_stats(self._own_excess, window.shard, action, in_all=in_all)

    def _report_stats(self, found: Excess, shard: int, action: str, *, in_all: bool = False) -> None:
        names_checkpoint = action in ("trained", "none") and self._manager.context.rank == 0
        event = OutlierFound(
            replica=self._consumed.replica,
            step=self._clock.step,
            shard=shard,
            values={name: significant(value) or 0.0 for name, (value, _) in found.items()},
            limits={name: significant(limit) or 0.0 for name, (_, limit) in found.items()},
            in_all=in_all,
            action=action,
            checkpoint=self._checkpoint_until(self._spikes.healthy_step) if names_checkpoint else None,
        )
        self._report(event)

    def _report(self, event: Event) -> None:
        if self._manager.context.rank == 0:
            self._manager.context.report(event)
