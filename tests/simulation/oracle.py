"""Checks the guarantees of docs/failures.md by reading the weights of ``tally.Tally``, in memory and on disk.

A run's events only say when to look, and what the run claims. No rule holds because a counter says so.
"""

import math
from collections import defaultdict

import numpy
import torch
import torch.distributed.checkpoint as dcp

from tests.simulation.samples import Pass, judge_samples
from tests.simulation.tally import PARAMETERS, WEIGHTS


def own_weights(replica):
    """Return a replica's parameters, as an array with one row for each."""
    return numpy.stack([getattr(replica.model, name).detach().numpy() for name in PARAMETERS])


def global_weights(replica):
    """Return its parameters as of its last outer step."""
    if not replica.sync.window:
        return own_weights(replica)
    return numpy.stack([each.numpy() for fragment in replica.sync.fragments for each in fragment.globals])


def _uncommitted(replica):
    """Return which passes are in its own weights, but not in all global ones."""
    found = ((own_weights(replica) != 0) & (global_weights(replica) == 0)).any(0)
    found[0] = False
    return found


def saved_weights(folder):
    weights = {name: torch.zeros(WEIGHTS) for name in PARAMETERS}
    dcp.load(weights, checkpoint_id=folder, no_dist=True)
    return numpy.stack([each.numpy() for each in weights.values()])


class Oracle:
    """Watches all starts of one run.

    Args:
        on_broken: called with the kind and a description of each violation.
    """

    def __init__(self, history, on_broken):
        self._history = history
        self._broken = on_broken
        self.passes = [None]
        self._passes_of = defaultdict(lambda: numpy.zeros(WEIGHTS, dtype=bool))
        """Replica -> which weights belong to its passes."""
        self._have_trained = set()
        self._lines = {}
        """A pass -> the first in its line of passes, each of which had the one before in its uncommitted weights."""
        self._last_pass = {}
        """The process of a replica -> its last pass, unless it has taken a peer's state since."""
        self._whole_lines = set()
        """The lines that a replica has brought to the outer steps of all fragments."""
        self._states = [numpy.zeros((len(PARAMETERS), WEIGHTS), dtype=bool)]
        """The passes in each global state that has existed."""
        self._commits = {}
        """The name of a quorum and its outer step -> the first member's weights."""
        self._counted = {}
        """The bytes of global weights -> the batches that the run has counted for them."""
        self._rates = {}
        self.saved_step = 0
        """The step of the newest complete checkpoint."""
        self._fragments = history.option("fault_tolerance.num_fragments", 1)

    # While the run trains ---------------------------------------------------------------------------------------------

    def note_pass(self, replica, shard, batch):
        """Check the state from which a replica trains, and return the number of its pass."""
        if replica not in self._have_trained and replica.context.sources.load_step and replica.sync.has_peers:
            # It may have taken the checkpoint of a replica without hosts, and with it the uncommitted passes there.
            self._passes_of[replica.number] |= _uncommitted(replica)
        self._have_trained.add(replica)
        self._check_origin(replica)
        self._check_optimizer(replica)
        number = len(self.passes)
        self.passes.append(new := Pass(shard=shard, batch=batch, step=replica.step))
        self._passes_of[replica.number][number] = True
        if self._fragments > 1:
            uncommitted = numpy.flatnonzero(_uncommitted(replica))
            self._lines[number] = self._lines[uncommitted[-1]] if len(uncommitted) else number
            self._last_pass[replica] = number
        if replica.sync.exchanging:  # the exceptions of fragment_sync_delay
            new.may_repeat = True
            new.may_miss = int(self._fragments > 1)
        return number

    def _check_origin(self, replica):
        """Apart from its own passes, a replica's weights must have exactly those of its global state."""
        of_others = ~self._passes_of[replica.number]
        of_others[0] = False
        own, global_ = ((weights(replica) != 0) & of_others for weights in (own_weights, global_weights))
        for row, found in enumerate(own):
            has_existed = any(numpy.array_equal(found, state[row] & of_others) for state in reversed(self._states))
            if not (has_existed and numpy.array_equal(found, global_[row])):
                self._broken("trains from no global state", f"replica {replica.number} at step {replica.step}")

    def _check_optimizer(self, replica):
        rate = float(replica.optimizer.param_groups[0]["lr"])
        if not math.isclose(self._rates.setdefault(replica.step, rate), rate):
            self._broken("learning rate", f"step {replica.step} has {self._rates[replica.step]} and {rate}")
        has_state = any(state["step"] > 0 for state in replica.optimizer.state.values())
        if not has_state and global_weights(replica)[:, 1:].any():
            self._broken("inner optimizer lost", f"replica {replica.number} at step {replica.step}")

    def note_healing(self, replica):
        self._last_pass.pop(replica, None)

    def note_commit(self, replica, event):
        """Check the global state after an outer step."""
        weights = global_weights(replica)
        name = replica.sync.savers()[0], replica.context.start, event.outer_step
        if (first := self._commits.setdefault(name, weights)) is not weights:
            if first.tobytes() != weights.tobytes():
                self._broken("members differ", f"in outer step {event.outer_step}")
            return
        self._states.append(weights != 0)
        self._counted[weights.tobytes()] = event.seen_batches
        if replica.step < self.saved_step:
            self._broken("older than a checkpoint", f"an outer step at {replica.step}, after saving {self.saved_step}")
        # Several fragments have the same passes only at the end. Synchronous steps are too many to read each.
        if self._fragments == 1 and replica.sync.window:
            self._check_samples(weights, event.seen_batches)

    def note_saved(self, step):
        self.saved_step = max(self.saved_step, step)

    def _check_samples(self, weights, counted):
        if weights[:, 0].any():
            self._broken("damage in the model", weights[:, 0])
        fragments = [(numpy.flatnonzero(row[1:]) + 1).tolist() for row in weights]
        for kind, samples in judge_samples(fragments, self.passes, counted):
            self._broken(kind, samples)

    # Between starts ---------------------------------------------------------------------------------------------------

    def note_start(self, step):
        if step < self.saved_step:
            self._broken("older than a checkpoint", f"it resumes at step {step}, after saving {self.saved_step}")
            self.saved_step = step

    def note_end(self, finished, folder, *, is_interrupted):
        """Check the replicas of a start that has succeeded, and the last checkpoint."""
        first = finished[0]
        weights = global_weights(first)
        for each in finished:
            is_whole = is_interrupted or own_weights(each).tobytes() == weights.tobytes()
            if global_weights(each).tobytes() != weights.tobytes() or each.step != first.step or not is_whole:
                self._broken("finished replicas differ", f"replicas {first.number} and {each.number}")
        chosen = finished[self._history.seed % len(finished)]
        saved = folder.replica(chosen.number) / "checkpoint" / f"step-{chosen.step}"
        if not (saved / ".metadata").exists():
            self._broken("last step not saved", f"replica {chosen.number} has ended at step {chosen.step}")
        elif saved_weights(saved).tobytes() != own_weights(chosen).tobytes():
            self._broken("checkpoint has other weights", f"replica {chosen.number} at step {chosen.step}")
        if first.step < self.saved_step:
            self._broken("older than a checkpoint", f"it ends at step {first.step}, after saving {self.saved_step}")
        whole = (each for each in finished if each in self._last_pass and not each.sync.has_local_steps)
        self._whole_lines.update(self._lines[self._last_pass[each]] for each in whole)
        if not is_interrupted:
            self._excuse_ends_of_lines(weights)
            self._check_samples(weights, self._expected_batches(first, weights))

    def _excuse_ends_of_lines(self, weights):
        """The exception of ``num_fragments``: the last steps before a replica lost its weights may miss fragments."""
        sync_steps = self._history.option("fault_tolerance.sync_steps", 20)
        delay = self._history.option("fault_tolerance.fragment_sync_delay", 0)
        steps = sync_steps - sync_steps // self._fragments + delay
        ends = {line: self.passes[number].step for number, line in self._lines.items() if weights[:, number].any()}
        for number, line in self._lines.items():
            if line in ends.keys() - self._whole_lines and ends[line] - steps < self.passes[number].step <= ends[line]:
                self.passes[number].may_miss += self._fragments - 1

    def _expected_batches(self, replica, weights):
        """Return the batches of each shard that must be in the model at the end of the run."""
        if replica.step < self._history.option("training.steps"):
            if not (lengths := self._history.option("dataloader.lengths")):
                self._broken("ended early", f"at step {replica.step}")
            else:
                return lengths[: replica.trainer.config.monarch.data_shards]
        return self._counted.get(weights.tobytes()) or [replica.step]
