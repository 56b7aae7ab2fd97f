"""Models of TorchFT's lighthouse and of a replica's manager server, which are written in Rust.

``tests/unit/upstream/test_lighthouse_model.py`` plays the same scripts against these and the real servers.
"""

import functools
import itertools
import math
from dataclasses import dataclass
from types import SimpleNamespace

from tests.simulators.histories.network import LATENCY
from tests.simulators.histories.scheduler import Condition


@dataclass(kw_only=True)
class Request:
    """A manager's request for a quorum."""

    manager: "Manager"
    step: int
    commit_failures: int
    taken_by: "Lighthouse | None" = None
    taken_at: float = 0.0


class Lighthouse:
    """Forms quorums. It has the arguments of ``LighthouseServer``, and runs in a process.

    Args:
        may_form: gets the requests, and may hold back their quorum.
    """

    def __init__(
        self, network, process, *, min_replicas, join_timeout_ms, quorum_tick_ms, heartbeat_timeout_ms, may_form=bool
    ):
        self.process = process
        self._network = network
        self._scheduler = network.scheduler
        self._min_replicas = min_replicas
        self._join_timeout = join_timeout_ms / 1000
        self._tick_seconds = quorum_tick_ms / 1000
        self._heartbeat_timeout = heartbeat_timeout_ms / 1000
        self._may_form = may_form
        self._began = network.scheduler.now
        self._requests = {}
        """Name -> request. A request outlives its sender."""
        self._last_members = None
        self._quorum_id = 0
        self._is_ticking = False
        network.lighthouse = self
        self.notice_requests()

    def notice_requests(self):
        """Take the requests that can reach it, and form a quorum if one is due."""
        if not self.process.is_alive:
            return
        managers = self._network.managers.values()
        waiting = [each for each in managers if each.request is not None and each.process.is_alive]
        for manager in waiting:
            if manager.request.taken_by is not self and self._last_heartbeat(manager) == self._scheduler.now:
                manager.request.taken_by = self
                manager.request.taken_at = self._scheduler.now
                self._requests[manager.name] = manager.request
        if names := self._due_quorum():
            self._announce(names)
        if waiting and not self._is_ticking:  # ticks without a request would change nothing
            self._is_ticking = True
            self._scheduler.later(self._tick_seconds, self._tick, self.process)

    def _tick(self):
        self._is_ticking = False
        self.notice_requests()

    def _last_heartbeat(self, manager):
        hosts = manager.process.host, self.process.host
        cuts = [host.cut_at for host in hosts if host.is_cut_off and hosts[0] is not hosts[1]]
        ends = (self._scheduler.now, manager.process.stopped_at, manager.shut_down_at, *cuts)
        last = min(each for each in ends if each is not None)
        return last if last >= max(self._began, manager.began) else -math.inf

    def _due_quorum(self):
        if not self._requests:
            return None
        now = self._scheduler.now
        managers = self._network.managers.values()
        healthy = {each.name for each in managers if now - self._last_heartbeat(each) < self._heartbeat_timeout}
        names = sorted(healthy.intersection(self._requests))
        if not (names and self._may_form([self._requests[name] for name in names])):
            return None
        if self._last_members is not None and set(names).issuperset(self._last_members):  # TorchFT's "fast quorum"
            return names
        if len(names) < self._min_replicas or len(names) <= len(healthy) // 2:
            return None
        waited = now - min(self._requests[name].taken_at for name in names)
        return names if len(names) == len(healthy) or waited >= self._join_timeout else None

    def _announce(self, names):
        members = [self._requests[name] for name in names]
        if names != self._last_members or any(each.commit_failures for each in members):
            self._quorum_id += 1
        self._last_members = names
        for name, request in self._requests.items():
            if name not in names:
                request.taken_by = None  # the real one repeats it
        self._requests = {}
        for request in members:
            seconds = self._network.delay(self.process.host, request.manager.process.host)
            self._network.missing_answers += 1
            self._network.quorum_times[request.manager.process] = self._scheduler.now
            answer = functools.partial(request.manager.take_answer, request, self._quorum_id, members)
            self._scheduler.later(seconds + LATENCY * self._scheduler.random.random(), answer, self.process)


class Manager:
    """Stands in for the ``ManagerServer`` of a replica with one rank, and for its ``ManagerClient``."""

    def __init__(self, network, *, replica_id, **_):
        self.name = replica_id
        self.process = network.scheduler.process
        self.began = network.scheduler.now
        self.shut_down_at = None
        self.request = None
        self._network = network
        self._answered = Condition(network.scheduler)
        network.managers[replica_id] = self

    def address(self):
        return self.name

    def shutdown(self):
        if self.shut_down_at is None:
            self.shut_down_at = self._network.scheduler.now

    def take_answer(self, request, quorum_id, members):
        self._network.missing_answers -= 1
        if request is self.request:
            self.request = None
            self._quorum_id = quorum_id
            self._members = members
            self._answered.notify()

    def _quorum(self, *, step, checkpoint_metadata, commit_failures, timeout, **_):
        self._metadata = checkpoint_metadata
        self.request = Request(manager=self, step=step, commit_failures=commit_failures)
        if self._network.lighthouse is not None:
            self._network.lighthouse.notice_requests()
        self._network.at_moment("quorum")
        if not self._answered.wait(lambda: self.request is None, timeout.total_seconds()):
            raise TimeoutError("no quorum has formed")
        return self._own_view()

    def _own_view(self):
        """Members that are behind heal from those that are ahead, in turn."""
        names = [each.manager.name for each in self._members]
        newest = max(each.step for each in self._members)
        ahead = [rank for rank, each in enumerate(self._members) if each.step == newest]
        behind = [rank for rank in range(len(names)) if rank not in ahead]
        sources = dict(zip(behind, itertools.cycle(ahead), strict=False))
        rank = names.index(self.name)
        return SimpleNamespace(
            quorum_id=self._quorum_id,
            replica_ids=names,
            replica_rank=rank,
            replica_world_size=len(names),
            max_step=newest,
            max_replica_rank=ahead.index(rank) if rank in ahead else None,
            max_world_size=len(ahead),
            heal=rank in behind,
            store_address=names[ahead[0]],
            recover_src_replica_rank=sources.get(rank),
            recover_src_manager_address=names[sources[rank]] if rank in behind else "",
            recover_dst_replica_ranks=[each for each in behind if sources[each] == rank],
        )

    def _checkpoint_metadata(self, _rank, timeout):
        self._network.at_moment("heal")
        if not self.process.host.is_alive:
            self._network.scheduler.sleep(timeout.total_seconds())
        if not self.process.is_alive or self.shut_down_at is not None:
            raise RuntimeError("transport error")
        return self._metadata

    def should_commit(self, _rank, _step, vote, timeout):
        self._network.at_moment("vote")
        return vote
