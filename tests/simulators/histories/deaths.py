"""Where the processes of one start have ended. Random kills can repeat at a batch or a step, as a real cause does."""

from collections import defaultdict, deque
from dataclasses import dataclass, field

from monarch_titan.control.events import CheckpointSaved
from monarch_titan.control.reports import AtStep, QuorumRequested

REPEATS = 2
"""Deaths on other hosts after which docs/reference/failures.md blames the data."""


@dataclass
class _Place:
    """Where a process is."""

    first_step: int
    step: int = 0
    samples: list = field(default_factory=list)
    """Those that are in training, as a shard and a batch."""


class Deaths:
    """Places each death by the reports of that process that have reached the controller.

    Args:
        report_seconds: the time that a report takes. It is lost if its process ends meanwhile.
        is_local: whether the run is on one machine, where each replica counts as a host.
    """

    def __init__(self, report_seconds, *, is_local):
        self._report_seconds = report_seconds
        self._is_local = is_local
        self._under_way = deque()
        self._places = {}
        self._ended = set()
        self._hosts = defaultdict(list)
        """A shard and a batch -> the host of each death there."""
        self._unpassed = set()
        """The replica and the step of each death whose step no replica has got past since."""
        self._repeated_steps = set()

    def note_sent(self, replica, message, now):
        self._under_way.append((now + self._report_seconds, replica, message))

    def note_end(self, replica, now):
        while self._under_way and self._under_way[0][0] <= now:
            _, sender, message = self._under_way.popleft()
            if sender not in self._ended:
                self._receive(sender, message)
        self._ended.add(replica)
        if (place := self._places.pop(replica, None)) is None:
            return
        for sample in place.samples:
            self._hosts[sample].append(replica.number if self._is_local else replica.hosts.host.name)
        if (replica.number, place.step) in self._unpassed and place.first_step < place.step:
            self._repeated_steps.add(place.step)
        self._unpassed.add((replica.number, place.step))

    def repeat_at_batch(self, shard, batch):
        """Return whether a death at a batch has repeated on other hosts."""
        hosts = self._hosts[shard, batch]
        return any(sum(later != host for later in hosts[index:]) >= REPEATS for index, host in enumerate(hosts))

    def repeat_at_step(self, step):
        """Return whether a replica has died at a step again, after it has trained earlier steps again."""
        return step in self._repeated_steps

    def _receive(self, sender, message):
        match message:
            case AtStep():
                place = self._places.setdefault(sender, _Place(first_step=message.step))
                place.step = message.step
                place.samples = [(message.shard, batch) for batch in message.batches]
                self._note_passed(message.step - 1)
            case QuorumRequested() if sender in self._places:
                self._places[sender].samples = []
            case CheckpointSaved():
                self._note_passed(message.step)

    def _note_passed(self, passed):
        self._unpassed = {(replica, step) for replica, step in self._unpassed if step > passed}
