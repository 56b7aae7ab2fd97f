"""Plays a history: a user starts the run again and again until it has finished, while faults strike."""

import contextlib
import dataclasses
import errno
import hashlib
import io
import json
import os
import random
import tempfile
import traceback
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock

import numpy

from monarch_titan.config.loader import load
from monarch_titan.control.events import (
    CheckpointSaved,
    CodeWarning,
    OuterStep,
    Quorum,
    ReplicasDiffer,
    Scaled,
    SourceUsed,
    Step,
)
from monarch_titan.control.in_memory_checkpoint_rules import StateFault
from monarch_titan.errors import RunFailed
from monarch_titan.plugin.prepare import prepare
from monarch_titan.quorum.manager import StateIsWrong
from monarch_titan.quorum.replica_comparison import StateDamaged
from monarch_titan.training.recovery import rejoin
from tests.simulators.histories import seams, tally
from tests.simulators.histories.cluster import Cluster, Watcher
from tests.simulators.histories.faults import Strikes, Triggers
from tests.simulators.histories.oracle import Oracle
from tests.simulators.histories.planted import Planted
from tests.simulators.histories.reading import WEIGHTS, read
from tests.simulators.histories.repeats import Repeats
from tests.simulators.histories.scheduler import Scheduler

CONFIG = Path(__file__).with_name("tally.toml")

STUCK_SECONDS = 1500
"""A run must get ahead within this time of its last fault. No fault lasts half as long."""

SLOW_FACTOR = 3

SILENT_FAULTS = {"freeze", "kill_controller", "lose_host", "preempt", "cut_link", "break_sum"}
"""After these, a trainer may give up on a peer before the controller has told it why."""
GIVING_UP = ("could not take the state of a peer", "outer steps in a row did not commit")
TIMEOUTS = ("no connection within", "Timed out")

UNTRACED = {
    *("AtStep", "BatchesLoaded", "Step", "Metrics", "WindowTimed", "BatchRead", "StateServed", "QuorumRequested"),
    "QuorumFormed",
}
UNTRACED_FIELDS = {"time", "rank", "bytes", "location", "data", "state", "training_seconds", "time_saved"}


@dataclass
class Result:
    broken: dict = field(default_factory=dict)
    """The kind of each violation -> a description of its first case."""
    struck: list = field(default_factory=list)
    """The faults that have had an effect."""
    events: list = field(default_factory=list)
    starts: list = field(default_factory=list)
    """The events of each start as its observers get them, from ``RunStarted`` on."""
    batches: int | None = None
    """The forward passes in the weights of a run that has finished."""
    trace: list = field(default_factory=list)
    outcome: str = ""
    """What the run has made of a planted cause."""
    lateness: float | None = None
    """The replays that it has taken to end the run for a lasting cause, after the time for that was up."""

    @property
    def digest(self):
        """A hash of the trace, which ends with one of the weights."""
        return hashlib.sha256("\n".join(self.trace).encode()).hexdigest()[:12]

    def of(self, kind):
        return [event for event in self.events if isinstance(event, kind)]


def play(history):
    """Play a history in this process, which must have a process group of one rank. Return its ``Result``."""
    random.seed(history.seed)  # snapshots contain these generators, whose pickles vary in size
    numpy.random.seed(history.seed % 2**32)
    with (
        tempfile.TemporaryDirectory() as folder,
        seams.quiet(),
        contextlib.redirect_stderr(io.StringIO()) as errors,
        seams.shared_process(),
        seams.full_gpus() if history.is_full else contextlib.nullcontext(),
        Scheduler(history.seed).installed() as scheduler,
    ):
        return _Run(history, scheduler, Path(folder), errors).play()


class _Run(Watcher):
    """Connects the starts of a run with its faults and its oracle.

    Args:
        errors: gets the tracebacks that trainers print.
    """

    def __init__(self, history, scheduler, folder, errors):
        self._history = history
        self._scheduler = scheduler
        self._folder = folder
        self._errors = errors
        self._result = Result()
        self._options = history.all_options
        self._oracle = Oracle(self._note_broken, saves=history.option("checkpoint.enable"))
        self._triggers = Triggers(history.faults)
        self._planted = history.plant and Planted(history, scheduler, self._note_broken)
        self._trained_seconds = 0.0
        """From the first to the last step of each start so far."""
        self._clusters = []
        self._furthest = 0
        """The highest step that a replica has begun."""

    def play(self):
        # Asking a hung peer for its status 20 times a second, for 10 minutes, would take most of the CPU time.
        poll_seconds = 2.0 if self._planted and self._history.plant.shows == "hang" else rejoin.POLL_SECONDS
        with (
            mock.patch.object(tally, "number_pass", self._forward),
            mock.patch.object(tally, "note_gap", self._note_gap),
            mock.patch.object(rejoin, "POLL_SECONDS", poll_seconds),
        ):
            # Each start that does not finish has had a fault.
            starts = range(len(self._history.faults) + 1 + bool(self._planted))
            if not any(self._start() or self._result.broken or self._has_used_all_weights for _ in starts):
                self._note_broken("never finishes", "it has needed more starts than it has had faults")
        for error in self._scheduler.errors:
            self._note_broken("error in a thread", error)
        for cluster in self._clusters:
            cluster.clean_up()
        if self._planted:
            self._result.outcome = self._planted.outcome
            self._result.lateness = self._planted.lateness
        return self._result

    # A start ----------------------------------------------------------------------------------------------------------

    def _start(self):
        """Start the run, wait for its end, and return whether it has finished."""
        options = [f"{name}={json.dumps(value)}" for name, value in self._options.items()]
        with prepare(load(CONFIG, f"dump_folder='{self._folder}'", *options), []) as plan:
            self._trace(f"START at step {plan.checkpoint.step} of replicas {plan.checkpoint.replicas}")
            self._result.starts.append(list(plan.first_events))
            self._oracle.note_start(plan.config, plan.checkpoint)
            earlier = self._trained_seconds if plan.checkpoint.step else 0.0  # the simulator writes no events.jsonl
            plan = dataclasses.replace(plan, trained_seconds=self._history.age + earlier)  # noqa: PLW2901
            self._last_step_at = None
            is_local = self._history.is_local
            cluster = Cluster(self._scheduler, plan, self._history.timing, self, is_local=is_local)
            self._clusters.append(cluster)
            self._cluster = cluster
            self._strike = Strikes(cluster)
            self._repeats = Repeats(self._scheduler, cluster.timing, plan.trained_seconds, is_local=is_local)
            self._kinds = Counter()
            self._finished = []
            self._outer_steps = {}
            """The process of a replica -> the last outer step that it has taken."""
            self._committed_step = plan.checkpoint.step
            self._trained_step = plan.checkpoint.step
            """The last committed step with data of which the controller has heard."""
            self._has_lost_all_states = False
            """Whether no living replica has had a state, since the run has last got ahead."""
            self._active_at = self._scheduler.now
            with seams.network_of(cluster):
                while not cluster.wait(STUCK_SECONDS / 10):
                    active_at = self._active_at
                    if self._planted:
                        active_at = max(active_at, self._planted.struck_at) + self._replay_seconds
                    if self._scheduler.now > active_at + STUCK_SECONDS:
                        self._note_broken("stuck", f"at step {self._committed_step}")
        if self._strike.resume_with:  # more replicas than shards would need a dataloader that can reshard
            self._options["monarch.num_replicas"] = min(self._strike.resume_with, plan.config.monarch.data_shards)
        return self._judge_end(cluster.error)

    @property
    def _replay_seconds(self):
        """The time that a run may need to get ahead again, from a checkpoint to the next."""
        return 2 * self._history.option("checkpoint.interval") * self._history.timing.step

    def _judge_end(self, error):
        self._trace(f"END {error or ''}")
        if self._planted and not self._result.broken and self._planted.judge(self._cluster, self._result.events):
            return False
        if error is not None:
            if not isinstance(error, RunFailed):
                self._note_broken("error in the controller", "".join(traceback.format_exception(error)))
            elif not (self._may_fail(error) or self._repeats.allows(error)):
                self._note_broken("run failed", error)
            return False
        if not self._finished or self._result.broken:
            return False
        finished = [read(each.trainer) for each in self._finished]
        self._scheduler.random.shuffle(finished)
        self._oracle.note_end(finished, self._cluster.plan.saved.folder, self._history.option("dataloader.lengths"))
        self._trace(hashlib.sha256(finished[0].own.tobytes()).hexdigest())
        if not finished[0].is_interrupted:
            self._result.batches = int(finished[0].global_[:, 1:].any(0).sum())
        return not finished[0].is_interrupted

    def _may_fail(self, error):
        """Return whether the run has lost all states where it cannot return to a checkpoint."""
        first_step = self._cluster.plan.checkpoint.step
        has_trained = self._trained_step > first_step or (first_step and not self._history.is_local)
        can_return = has_trained and self._history.option("checkpoint.enable")
        may_end = self._strike.is_stopping or self._oracle.is_damaged or self._repeats.has_stalled
        must_return = can_return and not may_end
        return self._has_lost_all_states and not must_return and "fails each time" not in str(error)

    # What the replicas do ---------------------------------------------------------------------------------------------

    @property
    def _has_used_all_weights(self):
        """The history then ends, as if by a power cut. It takes a run that loses its work again and again."""
        return len(self._oracle.passes) == WEIGHTS

    def _forward(self, shard, batch):
        scheduler = self._scheduler
        if self._has_used_all_weights:
            scheduler.later(0, self._cluster.switch_off)
            scheduler.sleep()
        replica = self._cluster.replicas[scheduler.process]
        number = self._oracle.note_pass(read(replica.trainer), shard, batch)
        self._trace(f"    pass {number}: replica {replica.number} step {replica.step} shard {shard} batch {batch}")
        self._furthest = max(self._furthest, replica.step)
        self._repeats.note_pass(replica, shard, batch)
        self.at_moment("forward", replica, (shard, batch))
        factor = SLOW_FACTOR if scheduler.now < replica.hosts.slow_until else 1
        scheduler.sleep(factor * self._history.timing.step * scheduler.random.uniform(0.98, 1.02))
        return number

    def _note_gap(self, passed, step):
        """Only a stop with too few replicas keeps steps from a user's step, and the run warns of that."""
        if not self._result.of(CodeWarning):
            self._note_broken("missed steps", f"a plain trainer went from step {passed} to {step} without a warning")

    def at_moment(self, name, replica, batch=None):
        scheduler = self._scheduler
        if self._planted:
            self._planted.strike(name, replica, self._furthest, batch)
        if replica.number is not None and self._trigger(name, replica.number):
            scheduler.sleep(0)
        if name == "disk":
            scheduler.sleep(self._history.timing.disk * scheduler.random.uniform(0.5, 1.5))
            if scheduler.now < replica.hosts.disk_full_until:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def on_logged(self, event):
        if isinstance(event, Scaled):
            self._oracle.note_scale(event.to_replicas)
        self._result.events.append(event)
        self._result.starts[-1].append(event)
        if self._planted:
            self._planted.note_logged(event)

    def on_message(self, message, replica):
        name = type(message).__name__
        if name not in UNTRACED:
            values = ((each.name, getattr(message, each.name)) for each in dataclasses.fields(message))
            shown = (f"{key}={value}" for key, value in values if key not in UNTRACED_FIELDS)
            self._trace(f"{name} {' '.join(shown)}")
        match message:
            case Step():
                self._trained_seconds += self._scheduler.now - (self._last_step_at or self._scheduler.now)
                self._last_step_at = self._scheduler.now
            case OuterStep(committed=True):
                self._oracle.note_commit(read(replica.trainer), self._newest_at_quorum_of(replica))
                if message.contributed:
                    self._oracle.note_contribution(read(replica.trainer))
                self._outer_steps[replica] = message.outer_step
                self._note_progress(replica, message.step, has_trained=message.contributed)
            case OuterStep() if self._is_needless_timeout(message.error or ""):
                self._note_broken("needless timeout", f"replica {replica.number}: {message.error}")
            case CheckpointSaved():
                self._oracle.note_saved(message)
                self._note_progress(replica, message.step, has_trained=not replica.sync.has_peers)
            case Quorum(healing=True) | SourceUsed():
                self._oracle.note_healing(replica.number)
            case ReplicasDiffer() if message.what != "history" and not self._oracle.is_damaged:
                self._note_broken("members differ", message.what)
        if replica is not None:
            self.at_moment(name, replica)
        else:
            self._trigger(name, getattr(message, "replica", None) or 0)

    def _newest_at_quorum_of(self, replica):
        """Return the newest outer step of the processes that were alive when a replica's last quorum formed."""
        formed_at = self._cluster.network.quorum_times[replica.process]
        return max((each for owner, each in self._outer_steps.items() if owner.process.died_at > formed_at), default=0)

    def _note_progress(self, replica, step, *, has_trained):
        def arrive():
            if step > self._trained_step:
                self._trained_step = step
                self._has_lost_all_states = False
                self._repeats.note_progress()

        self._furthest = max(self._furthest, step)
        if step > self._committed_step:
            self._committed_step = step
            self._active_at = self._scheduler.now
        if has_trained:
            self._scheduler.later(self._history.timing.report, arrive, replica.process)

    def on_crash(self, replica):
        if replica.number is not None:
            peers = [each for each in self._cluster.running() if each is not replica and each.has_state]
            training = sum(each.trainer is None or not each.is_at_end for each in peers)
            is_needed = training < self._history.option("monarch.min_replicas", 1)
            self._repeats.note_crash(replica, {each.number for each in peers}, self._furthest, is_needed=is_needed)

    def on_damage(self, replica):
        self._oracle.note_damage(replica.number)

    def on_end(self, replica, cause):
        if self._cluster.is_over or replica in self._finished or replica.number is None:
            return
        others = [each for each in self._cluster.running() if each is not replica]
        if replica.has_state and not any(each.has_state for each in others):
            self._has_lost_all_states = True
            self._repeats.note_lost_states()
        if cause is not None:
            self._trace(f"ERROR in replica {replica.number}: {cause.text}")
            if not self._is_explained(cause):
                self._note_broken("error in a trainer", self._errors.getvalue()[-3000:])

    def _is_explained(self, cause):
        if self._planted and any(text in cause.text for text in self._planted.texts):
            return True
        if cause.state_fault is StateFault.COPY_LOST:
            return True
        if cause.text.startswith((StateIsWrong.__name__, StateDamaged.__name__)):
            return self._oracle.is_damaged
        has_reason = "lose_copies" in self._kinds or self._may_time_out()
        return has_reason and any(words in cause.text for words in GIVING_UP)

    def _is_needless_timeout(self, error):
        return any(words in error for words in TIMEOUTS) and not self._may_time_out()

    def _may_time_out(self):
        """A lighthouse that dies between its answers to two members leaves one of them waiting for the other."""
        if self._planted and self._planted.strikes:
            return True
        return self._cluster.network.missing_answers > 0 or not SILENT_FAULTS.isdisjoint(self._kinds)

    def on_release(self, replica):
        self._finished.append(replica)

    # Faults and findings ----------------------------------------------------------------------------------------------

    def _trigger(self, moment, replica):
        """Schedule the fault that waits for a moment, and return whether there is one."""
        if (fault := self._triggers.due(moment, replica, self._furthest)) is None:
            return False
        strike = self._strike

        def carry_out():
            if strike(fault, replica):
                self._trace(f"FAULT {fault} at replica {replica}")
                self._result.struck.append(fault)
                self._kinds[fault.kind] += 1
                self._active_at = self._scheduler.now

        self._scheduler.later(fault.after, carry_out)
        return True

    def _note_broken(self, kind, description):
        """Record a violation, and end the history."""
        if kind not in self._result.broken:
            self._result.broken[kind] = str(description)
            self._trace(f"BROKEN {kind}: {description}")
        self._scheduler.later(0, self._clusters[-1].switch_off)

    def _trace(self, line):
        self._result.trace.append(f"{self._scheduler.now:10.4f} {line}".replace(str(self._folder), "RUN"))
