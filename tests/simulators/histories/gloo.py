"""A model of TorchFT's Gloo group, below the package's ``AbortableGloo``.

Members get a sum at slightly different times, so a death can leave it complete in some and broken in others. A member
that leaves closes its connections, whereas a lost host is noticed only by a timeout.
"""

import functools
import itertools
from collections import Counter, defaultdict

import torch
from torch.distributed import ReduceOp

from tests.simulators.histories.network import LATENCY
from tests.simulators.histories.scheduler import Condition

CLOSED = "Connection closed by peer"
LOST = "the sum was lost"


class Work:
    """One member's part in a sum or a message."""

    def __init__(self, scheduler, tensor):
        self.process = scheduler.process
        self.sent = tensor.clone()
        self._tensor = tensor
        self._future = torch.futures.Future()
        self._ended = Condition(scheduler)
        self._error = ""
        self.loses_result = False

    def get_future(self):
        return self._future

    def is_completed(self):
        return self._future.done()

    def wait(self, *_):
        self._ended.wait(self.is_completed)
        if self._error:
            raise RuntimeError(f"gloo: {self._error}")
        return True

    def end(self, result=None, error=""):
        if self.is_completed():
            return
        self._error = LOST if self.loses_result else error
        if not self._error:
            self._tensor.copy_(result)
        self._future.set_result(None)
        self._ended.notify()


class Ring:
    """The connections among the members of one quorum."""

    def __init__(self, network):
        self._network = network
        self._scheduler = network.scheduler
        self.members = {}
        """Rank -> process."""
        self.joined = Condition(network.scheduler)
        self._open = defaultdict(dict)
        """The key of a sum or message -> rank -> its ``Work``, until all have their result."""
        self._left = set()

    def add(self, key, rank, work, size, combine, seconds):
        """Add a member's part. Once ``size`` members have added theirs, each gets ``combine(parts)``."""
        works = self._open[key]
        works[rank] = work
        if self._left:
            self._break(min(self._left))
        elif len(works) == size:
            result = combine([each.sent for _, each in sorted(works.items())])
            seconds += self._network.delay(*(each.process.host for each in works.values()))
            for member, each in works.items():
                deliver = functools.partial(self._deliver, key, member, result)
                self._scheduler.later(seconds + 2 * LATENCY * self._scheduler.random.random(), deliver, each.process)

    def _deliver(self, key, rank, result):
        works = self._open[key]
        if self._left.isdisjoint(works):  # each that has left had its own result, and so has sent all
            works.pop(rank).end(result)
        if not works:
            del self._open[key]

    def leave(self, rank):
        self._left.add(rank)
        self._break(rank)

    def _break(self, rank):
        host = self.members[rank].host
        for works in self._open.values():
            for work in works.values():
                # A result that is on its way arrives before this.
                seconds = 3 * LATENCY + self._network.delay(host, work.process.host)
                if host.is_alive:
                    self._scheduler.later(seconds, functools.partial(work.end, error=CLOSED), work.process)


class Gloo:
    """Stands in for ``torchft.ProcessGroupGloo``. It closes its connections when it is dropped."""

    def __init__(self, network, timeout):
        self._network = network
        self._scheduler = network.scheduler
        self._timeout = timeout.total_seconds()
        self._ring = None
        self._sums = itertools.count()
        self._messages = Counter()

    def configure(self, store, _name, rank, size, *_):
        self._network.at_moment("connect")
        ring = self._network.rings.setdefault(store, Ring(self._network))
        ring.members[rank] = self._scheduler.process
        ring.members[rank].on_death.append(functools.partial(ring.leave, rank))
        ring.joined.notify()
        if not ring.joined.wait(lambda: len(ring.members) == size, self._timeout + 1):
            raise RuntimeError("gloo: wait timeout")
        self._scheduler.sleep(20 * LATENCY)
        self._ring = ring
        self._rank = rank
        self._size = size

    def __del__(self):
        if self._ring is not None:
            self._ring.leave(self._rank)

    @property
    def parent(self):
        return self

    def rank(self):
        return self._rank

    def size(self):
        return self._size

    def allreduce(self, tensors, options):
        (tensor,) = tensors
        is_confirmation = tensor.numel() == 1
        self._network.at_moment("confirm" if is_confirmation else "sum")
        reduce = torch.amax if options.reduceOp == ReduceOp.MAX else torch.sum
        seconds = 0.0 if is_confirmation else self._network.timing.exchange
        work = self._begin(tensor, next(self._sums), self._size, lambda parts: reduce(torch.stack(parts), 0), seconds)
        if work.process in self._network.broken_links and is_confirmation:  # the peers still get its part
            self._network.broken_links.remove(work.process)
            work.loses_result = True
        return work

    def send(self, tensors, receiver, tag):
        return self._message(tensors[0], self._rank, receiver, tag)

    def recv(self, tensors, sender, tag):
        return self._message(tensors[0], sender, self._rank, tag)

    def _message(self, tensor, sender, receiver, tag):
        way = sender, receiver, tag
        self._messages[way] += 1
        return self._begin(tensor, (*way, self._messages[way]), 2, lambda parts: parts[int(sender > receiver)], 0.0)

    def _begin(self, tensor, key, size, combine, seconds):
        work = Work(self._scheduler, tensor)
        self._scheduler.later(self._timeout, functools.partial(work.end, error="Timed out"), work.process)
        self._ring.add(key, self._rank, work, size, combine, seconds)
        return work
