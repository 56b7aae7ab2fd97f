"""Checks the guarantees of docs/reference/failures.md by reading the weights of a tally, in memory and on disk.

A run's events only say when to look, and what the run claims. No rule holds because a counter says so. The simulator
and ``tests.simulators.soak`` both give it a ``Reading`` of a replica at each forward pass, at each outer step and at
the end.
"""

import math
from collections import defaultdict

import numpy
import torch
import torch.distributed.checkpoint as dcp

from tests.simulators.histories.reading import PARAMETERS, WEIGHTS
from tests.simulators.histories.samples import Pass, judge_samples

IDLE_STEPS = 100
"""A run with data left must train some within this many steps: twice as many as an absent replica keeps its shard."""


def saved_weights(folder, names):
    weights = {name: torch.zeros(WEIGHTS) for name in names}
    dcp.load(weights, checkpoint_id=folder, no_dist=True)
    return numpy.stack([each.numpy() for each in weights.values()])


class Oracle:
    """Watches all starts of one run.

    Args:
        on_broken: called with the kind and a description of each violation.
        saves: whether the run has checkpoints.
    """

    def __init__(self, on_broken, *, saves=True):
        self._broken = on_broken
        self._saves = saves
        self._config = None
        """That of the present start."""
        self.passes = [None]
        self._passes_of = defaultdict(lambda: numpy.zeros(WEIGHTS, dtype=bool))
        """Replica -> which weights belong to its passes."""
        self._have_trained = set()
        self._lines = {}
        """A pass -> the first in its line of passes, each of which had the one before in its uncommitted weights."""
        self._last_pass = {}
        """Replica -> its last pass, unless it has taken a peer's state or started again since, or is damaged."""
        self._whole_lines = set()
        """The lines that a replica has brought to the outer steps of all fragments."""
        self._states = [numpy.zeros((len(PARAMETERS), WEIGHTS), dtype=bool)]
        """The passes in each global state that has existed."""
        self._commits = {}
        """An outer step -> the first member's weights."""
        self._rates = {}
        self._frozen = defaultdict(list)
        """Replica -> the value of its frozen parameter after each outer step since it has last taken a state."""
        self._plans = set()
        """The numbers of replicas that the run has been started with, or scaled to."""
        self._saved = 0, 0
        """The outer step and the step of the newest complete checkpoint. A replica that saves alone may have trained
        past the step at which its peers have taken an outer step, so that one decides."""
        self.is_damaged = False
        """Whether a fault may have put wrong numbers into a replica, whose inner optimizer then starts afresh."""

    @property
    def _fragments(self):
        return self._config.fault_tolerance.num_fragments

    # While the run trains ---------------------------------------------------------------------------------------------

    def note_pass(self, reading, shard, batch):
        """Check the state from which a replica trains, and return the number of its pass."""
        if reading.process not in self._have_trained and reading.may_have_checkpoint_of_peer:
            self._passes_of[reading.replica] |= reading.uncommitted  # a replica without hosts may have trained them
        self._have_trained.add(reading.process)
        number = len(self.passes)
        self.passes.append(new := Pass(shard=shard, batch=batch, step=reading.step))
        if not numpy.isfinite(reading.own).all():
            return number  # it has to fail before its next outer step
        self._check_origin(reading)
        self._check_optimizer(reading)
        freezes_at = self._config.monarch.callback_options.get("Freeze", {}).get("step", math.inf)
        if reading.step > freezes_at and reading.frozen is None:
            self._broken("frozen parameter trains", f"replica {reading.replica} at step {reading.step}")
        self._passes_of[reading.replica][number] = True
        if self._fragments > 1:
            uncommitted = numpy.flatnonzero(reading.uncommitted)
            line = self._lines[uncommitted[-1]] if len(uncommitted) else number
            # Two replicas may start from the checkpoint of one. Each of them can then lose its own weights.
            taken = {self._lines[last] for replica, last in self._last_pass.items() if replica != reading.replica}
            self._lines[number] = number if line in taken else line
            self._last_pass[reading.replica] = number
            if self.is_damaged and reading.own[:, 0].any():  # the fault may have come before this pass
                self.note_damage(reading.replica)
        if reading.is_exchanging:  # the exceptions of fragment_sync_delay
            new.may_repeat = True
            new.may_miss = int(self._fragments > 1)
        return number

    def _check_origin(self, reading):
        """Apart from its own passes, a replica's weights must have exactly those of its global state."""
        of_others = ~self._passes_of[reading.replica]
        of_others[0] = False
        own, global_ = ((weights != 0) & of_others for weights in (reading.own, reading.global_))
        for row, found in enumerate(own):
            # In a user's trainer, damage looks like an edit, and an edited parameter keeps its local value.
            if reading.has_edits and reading.own[row, 0]:
                continue
            has_existed = any(numpy.array_equal(found, state[row] & of_others) for state in reversed(self._states))
            if not (has_existed and numpy.array_equal(found, global_[row])):
                self._broken("trains from no global state", f"replica {reading.replica} at step {reading.step}")

    def _check_optimizer(self, reading):
        rate = self._rates.setdefault(reading.step - reading.added_steps, reading.learning_rate)
        if not math.isclose(rate, reading.learning_rate):
            self._broken("learning rate", f"step {reading.step} has {rate} and {reading.learning_rate}")
        if not (reading.has_inner_state or self.is_damaged) and reading.global_[:, 1:].any():
            self._broken("inner optimizer lost", f"replica {reading.replica} at step {reading.step}")

    def note_contribution(self, reading):
        """your_code.md: the next outer step averages a frozen parameter, and from then on it stays as it is."""
        if reading.frozen is None:
            return
        values = self._frozen[reading.replica]
        values.append(reading.frozen)
        section = self._config.fault_tolerance
        # With a delay, the outer step that was under way does not count. Nor does one before a skip to the freeze.
        is_late = bool(section.fragment_sync_delay or section.fragment_update_alpha)
        if len(set(values[self._fragments - 1 + is_late :])) > 1:
            self._broken("frozen parameter moves", f"replica {reading.replica} at step {reading.step}: {values}")

    def note_healing(self, replica):
        self._frozen.pop(replica, None)
        self._last_pass.pop(replica, None)

    def note_damage(self, replica):
        """A replica has a wrong weight, so its line of passes will not reach all fragments, even in a stop.

        outliers.md: "If all replicas have it, the window is undone". failures.md: if a replica "drops a window as an
        outlier, its last counted batches may have reached only some fragments".
        """
        self.is_damaged = True
        self._last_pass.pop(replica, None)

    def note_commit(self, reading, newest_alive=0):
        """Check the global state after an outer step.

        Args:
            newest_alive: the newest outer step of the processes that were alive when this step's quorum formed.
                failures.md: "if all replicas with the newest state are alive but miss a quorum, a majority that is
                behind repeats their outer steps".
        """
        weights = reading.global_
        if (first := self._commits.setdefault((reading.quorum, reading.outer_step), weights)) is not weights:
            if first.tobytes() != weights.tobytes():
                self._broken("members differ", f"at step {reading.step}")
            return
        self._states.append(weights != 0)
        if max(reading.outer_step - 1, newest_alive) < self._saved[0]:
            self._broken("older than a checkpoint", f"an outer step at {reading.step}, after saving {self._saved[1]}")
        # Several fragments have the same passes only at the end. Synchronous steps are too many to read each.
        if self._fragments == 1 and reading.has_windows:
            self._check_samples(reading, reading.counted)

    def note_scale(self, replicas):
        self._plans.add(replicas)

    def note_saved(self, event):
        self._saved = max(self._saved, (event.outer_step, event.step))

    def _check_age(self, state, what):
        if (state.outer_step, state.step) < self._saved:
            self._broken("older than a checkpoint", f"{what} at step {state.step}, after saving step {self._saved[1]}")

    def _check_samples(self, reading, counted):
        weights = reading.global_
        if weights[:, 0].any():
            self._broken("damage in the model", weights[:, 0])
        fragments = [(numpy.flatnonzero(row[1:]) + 1).tolist() for row in weights]
        for kind, samples in judge_samples(fragments, self.passes, counted, self._skipped(reading)):
            self._broken(kind, samples)

    def _skipped(self, reading):
        return reading.skipped if self._config.monarch.recovery.outliers == "skip" else 0

    # Between starts ---------------------------------------------------------------------------------------------------

    def note_start(self, config, checkpoint):
        self._config = config
        self.note_scale(config.monarch.num_replicas)
        self._last_pass.clear()
        self._frozen.clear()
        self._check_age(checkpoint, "a start")

    def note_end(self, finished, folder, lengths):
        """Check the readings of the replicas of a start that has succeeded, and the last checkpoint.

        Args:
            finished: the first of them also has its checkpoint read.
            lengths: the batches in each shard, or None if the data never ends.
        """
        first = finished[0]
        weights = first.global_.tobytes()
        for each in finished:
            is_whole = first.is_interrupted or each.own.tobytes() == weights
            if each.global_.tobytes() != weights or each.step != first.step or not is_whole:
                self._broken("finished replicas differ", f"replicas {first.replica} and {each.replica}")
        if self._saves:
            self._check_last_checkpoint(first, folder)
        whole = (each.replica for each in finished if each.replica in self._last_pass and not each.has_local_steps)
        self._whole_lines.update(self._lines[self._last_pass[each]] for each in whole)
        if not first.is_interrupted:
            self._check_final_model(first, lengths)

    def _check_final_model(self, reading, lengths):
        """A run that is over must have trained all its steps or all its data."""
        has_all_steps = reading.step - reading.added_steps >= self._config.training.steps
        if not (has_all_steps or lengths):
            self._broken("ended early", f"at step {reading.step}")
        newest = max((self.passes[each + 1].step for each in numpy.flatnonzero(reading.global_[0, 1:])), default=0)
        lengths = lengths and lengths[: self._config.monarch.data_shards]
        if reading.step > newest + IDLE_STEPS and reading.counted != lengths:
            self._broken("idle with data left", f"from step {newest} to {reading.step}")
        self._check_plan(reading, lengths)
        self._excuse_ends_of_lines(reading.global_)
        self._check_samples(reading, lengths if lengths and not has_all_steps else reading.counted)

    def _check_plan(self, reading, lengths):
        """failures.md: the final weights have ``training.steps`` batches of each planned replica, or all the data."""
        monarch = self._config.monarch
        options = self._config.fault_tolerance
        if monarch.missed_steps == "drop" or not options.enable:
            return
        passes = [self.passes[each + 1] for each in numpy.flatnonzero(reading.global_[:, 1:].any(0))]
        batches = len({(each.shard, each.batch) for each in passes})
        steps = self._config.training.steps
        least = min(min(self._plans) * steps, sum(lengths) - self._skipped(reading) if lengths else math.inf)
        window = options.sync_steps if reading.has_windows else 1
        if not least <= batches <= max(self._plans) * (steps + window):
            self._broken("planned batches", f"{batches} in {steps} steps of {sorted(self._plans)} replicas")

    def _check_last_checkpoint(self, reading, folder):
        saved = folder.replica(reading.replica) / "checkpoint" / f"step-{reading.step}"
        if not (saved / ".metadata").exists():
            self._broken("last step not saved", f"replica {reading.replica} has ended at step {reading.step}")
        elif saved_weights(saved, reading.names).tobytes() != reading.own.tobytes():
            self._broken("checkpoint has other weights", f"replica {reading.replica} at step {reading.step}")
        self._check_age(reading, "the end")

    def _excuse_ends_of_lines(self, weights):
        """The exception of ``num_fragments``: the last steps before a replica lost its weights may miss fragments."""
        options = self._config.fault_tolerance
        steps = options.sync_steps - options.sync_steps // self._fragments + options.fragment_sync_delay
        ends = {line: self.passes[number].step for number, line in self._lines.items() if weights[:, number].any()}
        for number, line in self._lines.items():
            if line in ends.keys() - self._whole_lines and ends[line] - steps < self.passes[number].step <= ends[line]:
                self.passes[number].may_miss += self._fragments - 1
