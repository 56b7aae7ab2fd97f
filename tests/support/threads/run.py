"""A whole run in the test's process, in a fraction of a second, with actions at exact steps.

It runs on the cluster of ``tests.simulators.histories``, with one difference: a quorum waits for a replica that
restarts. So the outcome follows from the script alone. Each replica has one rank without FSDP, and all share the random
number generators. With the fixture ``bucket``, a URL gets the last step of each start. ::

    def test_killed_replica_heals(run):
        run.before(step=6, replica=1, do=kill)
        run.train()
        run.assert_weights(Reference().windows(1).windows(1, shards={0: 0}))
"""

import itertools
import operator
from collections import defaultdict
from pathlib import Path
from unittest import mock

import torch

from monarch_titan.checkpoints.bucket.transfers import BucketTransfers
from monarch_titan.checkpoints.bucket.upload import upload_missing
from monarch_titan.checkpoints.folder.last_success import LastSuccess
from monarch_titan.checkpoints.folder.step_files import FileDamaged
from monarch_titan.config.loader import load
from monarch_titan.control.events import Event, OuterStep, Quorum, ReplicaFinished, ReplicaLeft, ReplicaLost, RunEnding
from monarch_titan.control.trainer_reports import TrainerReport
from monarch_titan.plugin.prepare import prepare
from monarch_titan.replica import rank_runner
from monarch_titan.runtime.tasks import alongside
from monarch_titan.titan import installed
from monarch_titan.training.trainer import rank_of
from tests.simulators.histories import seams
from tests.simulators.histories.cluster import Cluster, Watcher
from tests.simulators.histories.history import Timing
from tests.simulators.histories.scheduler import Scheduler
from tests.support.buckets import Host
from tests.support.titan import current_step

CONFIG = Path(__file__).with_name("run.toml")
CHECKPOINTS = "checkpoint.enable=true"
COPIES = "monarch.recovery.copy_interval=1"
SYNCHRONOUS = "fault_tolerance.semi_sync_method=none"
ALONE = "monarch.num_replicas=1"
WITHOUT_PEERS = (ALONE, "fault_tolerance.enable=false")

TIMING = Timing(step=0.002, start=0.5, exchange=0.0, transfer=0.0, copy=0.001)

STANDSTILL_SECONDS = 3.0
"""Longer than a restart takes."""
POLL_SECONDS = 0.05
TIMEOUT_SECONDS = 600


class _ClusterWithBucket(Cluster):
    async def train(self, checkpoints):
        saved = self.plan.saved
        transfers = BucketTransfers(saved.remote, lambda: [Host()], 0, self.log)
        await alongside(self.controller.run(), checkpoints.download(transfers))
        if saved.remote is not None and saved.saves:
            await upload_missing(saved.remote, transfers, self.log, ended=True)


class ThreadedRun(Watcher):
    """A run's folder, the script for its next start, and the results of its last start."""

    def __init__(self, folder):
        self.folder = folder
        self.replicas = {}
        """Number -> the last attempt of that replica."""
        self.inputs = []
        """The tokens of each forward pass, in all starts."""
        self.marks_success = False
        """Whether a start that succeeds leaves that mark, as a real one does."""
        self._script = defaultdict(list)
        self._messages = []
        self._starts = itertools.count()

    # The script. Each action happens once ----------------------------------------------------------------------------

    def before(self, *, step, replica, do):
        """Act before the forward pass of a step."""
        self._script["before", step, replica].append(do)

    def after_backward(self, *, step, replica, do):
        """Act on complete gradients, before the loop sees them."""
        self._script["after_backward", step, replica].append(do)

    def after(self, *, step, replica, do):
        """Act after a step and its outer step, before its checkpoint."""
        self._script["after", step, replica].append(do)

    def stop(self, replica):
        """An action: stop the run as Ctrl-C does, once the other replicas are blocked or at this action too."""
        self.wait_for_standstill(replica)
        self._cluster.in_controller(lambda: self._cluster.controller.end("the test"))
        self.wait(replica, lambda: replica.context.save_now)

    def wait(self, replica, condition):
        """Pause a replica, on its thread. That does not count as a hang."""
        with replica.runner.assignment.progress.waiting():
            while not condition():
                self._cluster.scheduler.sleep(POLL_SECONDS)

    def wait_for_standstill(self, replica):
        """Pause a replica until all others are blocked, or pause here too."""
        scheduler = self._cluster.scheduler
        self._active_at = scheduler.now
        with replica.runner.assignment.progress.waiting():
            while (left := self._active_at + STANDSTILL_SECONDS - scheduler.now) > 1e-6:
                scheduler.sleep(left)

    def keep_away(self, replica, outer_step):
        """Delay the next start of a replica until its peers have committed an outer step. They do not wait for it."""
        self._away[replica.number] = outer_step

    # A start ---------------------------------------------------------------------------------------------------------

    def train(self, *options, config=CONFIG, survives=()):
        """Start the run with ``key=value`` options, and train to its end. Raises ConfigError or RunFailed.

        An error of a trainer is raised too, unless its class is among ``survives``: then the controller handles it.
        """
        self.replicas = {}
        self._survives = survives, FileDamaged
        self._error = None
        self._away = {}
        self._active_at = 0.0
        with prepare(load(config, f"dump_folder='{self.folder}'", *options), []) as plan:
            self._messages = list(plan.first_events)
            self._expected = set(range(plan.config.monarch.num_replicas))
            self._play(plan)
            if error := self._error or self._cluster.error:
                raise error
            if self.marks_success and plan.saved.saves and not self.events(RunEnding):
                success = LastSuccess()
                for event in self.events(Event):
                    success(event)
                success.write(plan.saved.folder.last_success)
        assert not self._script, f"these moments have not come: {list(self._script)}"

    def _play(self, plan):
        cause_of = rank_runner.cause_of

        def note_error(error, *fault):
            if not (isinstance(error, self._survives) or self._cluster.is_over):
                self._error = error
                self._cluster.switch_off()
            return cause_of(error, *fault)

        with (
            seams.shared_process(),
            mock.patch.object(rank_runner, "cause_of", note_error),
            Scheduler(seed=next(self._starts)).installed() as scheduler,
        ):
            self._cluster = cluster = _ClusterWithBucket(scheduler, plan, TIMING, self, is_local=True)
            with seams.network_of(cluster):
                has_ended = cluster.wait(TIMEOUT_SECONDS)
            cluster.clean_up()
        assert has_ended and not scheduler.errors, scheduler.errors

    def files(self):
        """Return the content of each file in the run's folder, except its lock."""
        paths = (path for path in self.folder.rglob("*") if path.is_file() and "lock" not in path.name)
        return {path: path.read_bytes() for path in paths}

    def at_moment(self, name, replica):
        if name == "launched":
            self._expected.add(replica.number)
            while replica.number in self._away:
                self._cluster.scheduler.sleep(POLL_SECONDS)
        if name == "built":
            self._add_script(replica)
        if name in ("launched", "built"):
            self._active_at = self._cluster.scheduler.now

    def on_logged(self, event):
        self._messages.append(event)

    def on_message(self, message, replica):
        if isinstance(message, TrainerReport):
            self._messages.append(message)
        if isinstance(message, Event) and not isinstance(message, Quorum):
            self._active_at = self._cluster.scheduler.now
        if isinstance(message, ReplicaLost | ReplicaLeft):
            self._expected.discard(message.replica)

    def may_form(self, requests):
        outer_step = max(each.step for each in requests)
        self._away = {replica: until for replica, until in self._away.items() if until > outer_step}
        living = (each.manager.process for each in requests if each.manager.process.is_alive)
        return {self._cluster.replicas[each].number for each in living} >= self._expected - self._away.keys()

    def _add_script(self, replica):
        trainer = replica.trainer
        seq_len = installed.titan_options(trainer.config).seq_len
        train_step = trainer.train_step
        on_complete_gradients = rank_of(trainer)._on_complete_gradients

        def act(moment):
            step = current_step(trainer) if moment == "before" else replica.step
            for action in self._script.pop((moment, step, replica.number), ()):
                action(replica)

        def scripted_step(*arguments):
            act("before")
            result = train_step(*arguments)
            act("after")
            return result

        def scripted_gradients():
            act("after_backward")
            on_complete_gradients()

        def forward(_, inputs):
            self.inputs.extend(inputs[0].reshape(-1, seq_len).tolist())
            self._cluster.scheduler.sleep(TIMING.step)

        trainer.train_step = scripted_step
        rank_of(trainer)._on_complete_gradients = scripted_gradients
        replica.model.register_forward_pre_hook(forward)
        self.replicas[replica.number] = replica

    # Results ---------------------------------------------------------------------------------------------------------

    def events(self, kind, *fields, **wanted):
        """Return the events or reports of a kind that have the wanted values; with ``fields``, only those of each."""
        found = [each for each in self._messages if isinstance(each, kind)]
        found = [each for each in found if all(getattr(each, name) == value for name, value in wanted.items())]
        return list(map(operator.attrgetter(*fields), found)) if fields else found

    def commits(self, *fields, replica=0):
        """Return a replica's committed outer steps, or fields of them."""
        return self.events(OuterStep, *fields, replica=replica, committed=True)

    def checkpoint(self, step, replica=0):
        return self.folder / f"replica_{replica}" / "checkpoint" / f"step-{step}"

    def assert_weights(self, reference, tolerance=1e-5):
        """Assert that the replicas have finished at the step of a ``Reference``, with its weights."""
        assert set(self.events(ReplicaFinished, "step")) == {reference.step}
        for number in self.events(ReplicaFinished, "replica"):
            state = self.replicas[number].model.state_dict()
            weights = {name: state[name] for name in reference.weights}
            torch.testing.assert_close(weights, dict(reference.weights), atol=tolerance, rtol=0)
