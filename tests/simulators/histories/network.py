"""Hosts, the links between them, and the sockets of the stores and state servers. No real socket is opened."""

import functools
import os
import socket
from types import SimpleNamespace

from tests.simulators.histories.scheduler import Condition, Process

LATENCY = 0.0005

STATE_BYTES = 2**17
"""About the size of a snapshot of the test model."""

MESSAGE_BYTES = 2**13
"""The time of a transfer grows in steps of this size. Exact sizes do not replay: a tensor's pickle has its address."""

UNIX_PORT = 0


class Host(Process):
    """A machine, and the process of its agent. Killing it kills all its processes, without a word to the others."""

    def __init__(self, network, store=None):
        super().__init__(network.scheduler, self)
        self.store = store
        self.name = f"host{len(network.hosts)}"
        network.hosts[self.name] = self
        self.listeners = []
        """By port. The first is the Unix socket of its agent."""
        self.cut_at = 0.0
        self.cut_until = 0.0

    def new_process(self):
        process = Process(self.scheduler, self)
        self.on_death.append(process.kill)
        if not self.is_alive:
            process.kill()
        return process

    def cut_off(self, seconds):
        if not self.is_cut_off:
            self.cut_at = self.scheduler.now
        self.cut_until = max(self.cut_until, self.scheduler.now + seconds)

    @property
    def is_cut_off(self):
        return self.scheduler.now < self.cut_until


class Network:
    """The hosts of one start of a run.

    Args:
        timing: the ``Timing`` of the history.
        at_moment: called with the name of a moment, on the thread that has reached it. A fault may strike then.
    """

    def __init__(self, scheduler, timing, at_moment):
        self.scheduler = scheduler
        self.timing = timing
        self.at_moment = at_moment
        self.hosts = {}
        self.rings = {}
        """The address of a store -> the Gloo connections that were made through it."""
        self.broken_links = set()
        """The processes that will not receive the end of their next sum."""
        self.managers = {}
        self.lighthouse = None
        self.quorum_times = {}
        """A process -> the time at which a lighthouse has last formed a quorum with it."""
        self.missing_answers = 0
        """Answers of lighthouses that are under way, or were when their lighthouse died."""

    def delay(self, *hosts):
        """Return the time that a message between hosts takes. TCP delivers it once a cut is over."""
        if all(host is hosts[0] for host in hosts):
            return LATENCY
        return LATENCY + max(0.0, *(host.cut_until - self.scheduler.now for host in hosts))

    def socket_module(self):
        """Return what the package uses of the module ``socket``."""
        return SimpleNamespace(
            **{name: value for name, value in vars(socket).items() if name.isupper()},
            socket=functools.partial(Socket, self),
            create_server=lambda address, family=socket.AF_INET, **_: Socket(self, family).listen(),
            create_connection=lambda address, timeout: Socket(self).connect(address, timeout),
            has_dualstack_ipv6=lambda: False,
            send_fds=lambda stream, buffers, descriptors: stream.send_descriptors(buffers[0], descriptors),
            recv_fds=lambda stream, *_: (b"", stream.receive_descriptors()),
        )


class Socket:
    """A listener, or one end of a connection. The kernel closes it when its process dies, if its host still runs."""

    def __init__(self, network, family=socket.AF_INET, process=None):
        self.family = family
        self._network = network
        self._scheduler = network.scheduler
        self._process = process or network.scheduler.process
        self._process.on_death.append(self.close)
        self._changed = Condition(network.scheduler)
        self._received = bytearray()
        self._descriptors = []
        self._callers = []
        self._peer = None
        self._timeout = None
        self._is_closed = False
        self._has_ended = False
        """Whether the other end has closed."""
        self._busy_until = 0.0

    def __enter__(self):
        return self

    def settimeout(self, seconds):
        self._timeout = seconds

    def setsockopt(self, *_):
        pass

    def listen(self):
        self._process.host.listeners.append(self)
        return self

    def getsockname(self):
        return "", self._process.host.listeners.index(self)

    def accept(self):
        self._changed.wait(lambda: self._callers or self._is_closed)
        if self._is_closed:
            raise OSError("the socket is closed")
        return self._callers.pop(0), None

    def connect(self, address, timeout=None):
        here = self._process.host
        name, port = (here.name, UNIX_PORT) if self.family == socket.AF_UNIX else address
        there = self._network.hosts[name]
        if timeout and (not there.is_alive or self._network.delay(here, there) > timeout):
            self._scheduler.sleep(timeout)
            raise TimeoutError("timed out")
        if (listener := there.listeners[port])._is_closed:
            raise ConnectionRefusedError(111, "Connection refused")
        self._peer = Socket(self._network, self.family, listener._process)
        self._peer._peer = self
        listener._callers.append(self._peer)
        listener._changed.notify()
        return self

    def sendall(self, data):
        self._network.at_moment("store" if self.family == socket.AF_UNIX else "send")
        if self._is_closed:
            raise OSError("the socket is closed")
        self._transmit(bytes(data))

    def recv_into(self, target):
        if not self._changed.wait(self.is_readable, self._timeout):
            raise TimeoutError("timed out")
        count = min(len(target), len(self._received))
        target[:count] = self._received[:count]
        del self._received[:count]
        return count

    def is_readable(self):
        return bool(self._received) or self._has_ended

    def send_descriptors(self, data, descriptors):
        # A file closes its descriptor if that is never received.
        self._peer._descriptors += [open(os.dup(each), "rb", buffering=0) for each in descriptors]  # noqa: SIM115
        self.sendall(data)

    def receive_descriptors(self):
        if not self.recv_into(bytearray(1)):
            return []
        with self._descriptors.pop(0) as file:
            return [os.dup(file.fileno())]

    def close(self, *_):
        if self._is_closed:
            return
        self._is_closed = True
        self._changed.notify()
        if self._peer is not None:
            self._transmit(b"", is_last=True)
        for each in (*self._callers, *self._descriptors):
            each.close()

    __exit__ = shutdown = close

    def _transmit(self, data, *, is_last=False):
        arrive = functools.partial(self._peer._arrive, data, is_last)
        if self.family == socket.AF_UNIX:
            arrive()
            return
        now = self._scheduler.now
        here = self._process.host
        size = round(len(data) / MESSAGE_BYTES) * MESSAGE_BYTES
        seconds = self._network.timing.transfer * size / STATE_BYTES or 1e-6
        self._busy_until = max(self._busy_until, now + self._network.delay(here, self._peer._process.host)) + seconds
        self._scheduler.later(self._busy_until - now, arrive, here)

    def _arrive(self, data, is_last):
        self._received += data
        self._has_ended = is_last
        self._changed.notify()


class Poll:
    """Stands in for ``select.poll`` with one socket."""

    def register(self, stream, _events):
        self._stream = stream

    def poll(self, _milliseconds):
        return self._stream.is_readable()
