"""The faults of a history: when each strikes, and what it does."""

import contextlib
import functools

from monarch_titan.control.folder.requests import RequestRefused
from monarch_titan.training.trainer import rank_of
from tests.simulators.histories.history import ALL

MOMENTS = {
    "launched": "its process has started",
    "built": "the trainer is built, and has not loaded a state",
    "forward": "a forward pass begins",
    "quorum": "the request for a quorum has left",
    "heal": "it asks a peer in the quorum where its state is",
    "connect": "it connects to the members of a new quorum",
    "sum": "it adds its values to a sum",
    "confirm": "it confirms a sum, after which each member commits alone",
    "vote": "it decides whether to commit",
    "disk": "it calls fsync",
    "store": "it writes to its host's store",
    "send": "it writes to another host",
}
"""The moments of a replica beside its events and reports. The controller's events are moments too."""

HOST_NOTICE_SECONDS = 2.0
ORPHAN_POLL_SECONDS = 0.5

DAMAGE = 1000.0


class Triggers:
    """Holds the faults of a history until their moments."""

    def __init__(self, faults):
        self._waiting = [[fault, fault.skip] for fault in faults]
        self._moments = {fault.at for fault in faults}

    def due(self, moment, replica, step):
        """Return the fault that strikes at a replica's moment, or None. ``step`` is the furthest of the run."""
        if moment not in self._moments:
            return None
        for entry in self._waiting:
            fault, skips = entry
            if fault.at == moment and fault.step <= step and fault.of in (None, replica):
                entry[1] = skips - 1
                if not skips:
                    self._waiting.remove(entry)
                    return fault
        return None


class Strikes:
    """Carries out faults in one start. Each public method is a kind of fault, and returns whether it has had an effect.

    The methods get the fault and its living victims.
    """

    def __init__(self, cluster):
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self.is_stopping = False
        self.resume_with = 0
        """The number of replicas for the next start, if a stop has changed it."""

    def __call__(self, fault, replica):
        """Strike at the moment of a replica."""
        numbers = fault.hits or (replica,)
        victims = [each for each in self._cluster.running() if numbers == ALL or each.number in numbers]
        return not self._cluster.is_over and bool(getattr(self, fault.kind)(fault, victims))

    # Processes --------------------------------------------------------------------------------------------------------

    def kill(self, fault, victims):
        for each in victims:
            each.die()
        return victims

    def kill_spare(self, fault, victims):
        spares = [each for each in self._cluster.replicas.values() if each.process.is_alive and each.number is None]
        return self.kill(fault, spares)

    def freeze(self, fault, victims):
        """Stop a process, which counts as hung if that lasts too long."""
        for each in victims:
            each.process.freeze()
            self._scheduler.later(fault.seconds, each.process.thaw)
        return victims

    def kill_lighthouse(self, fault, victims):
        lighthouse = self._cluster.network.lighthouse
        if lighthouse is None or not lighthouse.process.is_alive:
            return False
        lighthouse.process.kill()
        self._cluster.in_controller(self._cluster.lighthouse_died.set, self._cluster.timing.notice)
        return True

    def kill_controller(self, fault, victims):
        """The replicas train on, until their hosts give up on the controller and tell them to save."""
        if self._cluster.process.stopped_at is not None:
            return False
        self._cluster.process.freeze()
        self._scheduler.later(fault.seconds, self._end_orphans)
        return True

    def _end_orphans(self):
        if any([each.runner.end_as_orphan() for each in self._cluster.running()]):  # noqa: C419 (each has to hear it)
            self._scheduler.later(ORPHAN_POLL_SECONDS, self._end_orphans)
        else:
            self._cluster.switch_off()

    # Hosts ------------------------------------------------------------------------------------------------------------

    def lose_host(self, fault, victims):
        """The host goes silent, with the copies on it."""
        for each in victims:
            self._lose(each.hosts, HOST_NOTICE_SECONDS)
            self._cluster.queue_seconds[f"replica{each.number}"] = fault.seconds
        return victims

    def lose_copies(self, fault, victims):
        """The host's store loses the copies in its memory, while its processes live on."""
        for each in victims:
            self._scheduler.spawn(each.hosts.host, each.hosts.host.store.close)
        return victims

    def preempt(self, fault, victims):
        """The host gets SIGTERM, and is lost after a grace time."""
        for each in victims:
            self._cluster.in_controller(each.hosts.has_had_sigterm.set)
            self._scheduler.later(fault.seconds, functools.partial(self._lose, each.hosts, 0.1))
        return victims

    def _lose(self, hosts, notice):
        hosts.host.kill()
        self._cluster.in_controller(hosts.is_gone.set, notice)

    def near_time_limit(self, fault, victims):
        for each in victims:
            self._cluster.in_controller(each.hosts.expires.set)
            self._cluster.queue_seconds[f"replica{each.number}"] = fault.seconds
        return victims

    def slow_down(self, fault, victims):
        for each in victims:
            each.hosts.slow_until = self._scheduler.now + fault.seconds
        return victims

    def fill_disk(self, fault, victims):
        for each in victims:
            each.hosts.disk_full_until = self._scheduler.now + fault.seconds
        return victims

    def cut_power(self, fault, victims):
        """All processes die at once, and the user starts the run again."""
        self._cluster.switch_off()
        return True

    # Links and memory -------------------------------------------------------------------------------------------------

    def cut_link(self, fault, victims):
        """The host reaches no peer and no lighthouse, but the controller."""
        for each in victims:
            each.hosts.host.cut_off(fault.seconds)
        return victims

    def break_sum(self, fault, victims):
        """The next sum fails in the victims, while their peers commit it."""
        self._cluster.network.broken_links.update(each.process for each in victims)
        return victims

    def damage(self, fault, victims):
        """A weight gets a wrong, finite value, once the guard has a baseline.

        That takes one outer step, or two synchronous steps: before the first, all weights of the model are 0.
        """
        victims = [each for each in victims if each.trainer and rank_of(each.trainer).manager.current_step() > 0]
        victims = [each for each in victims if each.sync.window or rank_of(each.trainer).manager.current_step() > 1]
        for each in victims:
            each.model.second.detach()[0] += DAMAGE
            self._cluster.watcher.on_damage(each)
        return victims

    # The user ---------------------------------------------------------------------------------------------------------

    def stop(self, fault, victims):
        """The user presses Ctrl-C, and starts the run again afterwards."""

        def end():
            if not self._cluster.controller.end("SIGINT"):
                self._cluster.switch_off()

        if self.is_stopping:
            return False
        self.is_stopping = True
        self.resume_with = fault.replicas
        self._cluster.in_controller(end)
        return True

    def scale(self, fault, victims):
        def request():
            with contextlib.suppress(RequestRefused):
                self._cluster.controller.scale(fault.replicas, "the history")

        self._cluster.in_controller(request)
        return True
