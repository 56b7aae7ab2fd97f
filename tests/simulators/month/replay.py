"""Plays faults against the controller, and gives every hour of the replicas one cause."""

import asyncio
from collections import Counter
from unittest import mock

from monarch_titan.control.events import OuterStep, Restarted, Step
from monarch_titan.control.restart_policy import RecoveryPolicy
from monarch_titan.controller.controller import Controller
from monarch_titan.controller.resizing import ResizePolicy
from monarch_titan.errors import RunFailed
from monarch_titan.options.sections import Monarch
from monarch_titan.runtime.tasks import cancel
from tests.simulators.histories.clock import VirtualTime, now
from tests.simulators.month.case import DAY
from tests.simulators.month.site import Site, later
from tests.simulators.month.training import Training

AVOIDABLE = ("without hosts", "restarts", "peers wait", "lost work", "run has failed")
"""The hours that are lost although enough healthy machines exist."""

POLL_SECONDS = 900
"""Replaces the intervals for queued jobs and dead machines, which would take most of the CPU time. That only delays
the run."""


class Replay:
    """One run, which the constructor plays.

    ``shares`` has the causes as shares of the hours of all replicas, and adds up to 1 with ``speed``. The run ends
    early, with a ``change``, once another size of ``speeds`` is due.
    """

    def __init__(self, case, faults, seed=0, speeds=None):
        self.case = case
        self.change = None
        replicas_needed = Monarch(min_replicas=case.min_replicas).replicas_needed
        self._resizing = ResizePolicy(case.hosts, speeds or {}, case.replicas, replicas_needed)
        self.log = []
        self.failure = ""
        self._seconds = Counter()
        self._allocated = 0.0
        self._errors = []
        with (
            asyncio.Runner(loop_factory=VirtualTime) as runner,
            mock.patch("monarch_titan.launch.contracts.MAX_POLL_SECONDS", POLL_SECONDS),
            mock.patch("monarch_titan.launch.agents.job_queue.MAX_RETRY_SECONDS", POLL_SECONDS),
            Site(case, self._note, seed) as self.site,
        ):
            self._training = Training(self.site)
            runner.run(self._play(faults))
        assert not self._errors, self._errors

    def events(self, kind):
        """Return the times and the events of a kind."""
        return [(time, event) for time, event in self.log if isinstance(event, kind)]

    @property
    def avoidable(self):
        return sum(self.shares[cause] for cause in AVOIDABLE)

    async def _play(self, faults):
        case = self.case
        training = self._training
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: self._errors.append(context))
        controller = self._controller = Controller(
            training,
            num_replicas=case.replicas,
            replicas_needed=Monarch(min_replicas=case.min_replicas).replicas_needed,
            ranks_per_replica=case.hosts,
            policy=RecoveryPolicy(),
            log=self._note,
            load_step=case.load_step or None,
            checkpoints=training,
            spares=case.spares,
            hosted_lighthouse=True,
            shortage=self.site.launcher.shortage,
        )
        training.receive = controller.receive
        self.site.launcher.be_patient_if(lambda: controller.patience.has_trained or case.continues)
        for fault in faults:
            later(fault.start, self._strike, fault)
        loop.on_jump = self._account
        run = asyncio.create_task(controller.run())
        due = asyncio.create_task(self._resizing.due())
        await asyncio.wait([run, due], timeout=case.days * DAY, return_when=asyncio.FIRST_COMPLETED)
        training.wake()
        self.change = due.result() if due.done() else None
        if (run.done() or due.done()) and not training.members:  # nothing can save
            training.return_to_checkpoint()
        await cancel(due)
        self._sum_up()
        try:
            await (run if run.done() else cancel(run))
        except RunFailed as failure:
            self.failure = str(failure)
        await self.site.close()
        assert not self.site.batch.jobs and not self.site.agents, "the run has left something"

    def _note(self, event):
        self._resizing(event)
        if isinstance(event, Restarted):
            self._training.return_to_checkpoint()
        if not isinstance(event, Step | OuterStep):
            self.log.append((now(), event))

    def _strike(self, fault):
        training = self._training
        if fault.kind in ("storage", "mistake"):
            training.everywhere = fault.kind
            later(fault.end - now(), setattr, training, "everywhere", None)
            for replica in training.replicas:
                replica.strike(replica.machines[0], fault.kind)
            return
        machine = self.site.machines[fault.machine]
        if fault.kind not in ("crash", "hang"):
            self.site.damage(machine, fault.kind)
            later(fault.end - now(), self.site.repair, machine)
        for replica in training.replicas:
            if machine in replica.machines:
                replica.strike(machine, fault.kind)

    def _account(self, seconds):
        case = self.case
        training = self._training
        running = sum(replica.launch is not None for replica in training.replicas)
        possible = max(running, min(case.replicas, (case.machines - len(self.site.broken)) // case.hosts))
        self._seconds["peers wait" if training.is_waiting else "training"] += seconds * len(training.members)
        self._seconds["restarts"] += seconds * (running - len(training.members))
        self._seconds["without hosts"] += seconds * (possible - running)
        self._seconds["too few hosts"] += seconds * (case.replicas - possible)
        self._allocated += seconds * len(self.site.batch.taken)

    def _sum_up(self):
        case = self.case
        self.seconds = now()
        whole = case.days * DAY * case.replicas
        useful = self._training.useful / whole
        self.shares = Counter({cause: seconds / whole for cause, seconds in self._seconds.items()})
        self.shares["lost work"] = self.shares.pop("training") - useful
        self.shares["run has failed"] = 1 - self.seconds / (case.days * DAY)
        self.shares["overheads"] = useful * (1 - case.efficiency)
        self.speed = useful * case.efficiency
        paid_machines = self._allocated / (case.days * DAY) if case.wait else case.machines
        self.paid_share = self.speed * case.needed / paid_machines
