"""Where the processes of one start have ended. Random kills can repeat at a batch or a step, as a real cause does."""

from collections import defaultdict, deque
from dataclasses import dataclass, field

from monarch_titan.control.events import CheckpointSaved
from monarch_titan.control.reports import AtStep, QuorumRequested

# The numbers of "Who is to blame" in docs/reference/failures.md.
REPEATS = 2
LONG_REPLAY = 20


@dataclass
class _Place:
    """Where a process is."""

    replica: int
    host: object
    first_step: int
    step: int = 0
    samples: list = field(default_factory=list)
    """Those that are in training, as a shard and a batch."""


def _prove_the_code(replays):
    """Return whether repeats at a step blame the code, given the number of steps that each has trained again."""
    return any(steps >= LONG_REPLAY for steps in replays) or sum(steps > 0 for steps in replays) >= REPEATS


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
        self._last_deaths = {}
        """A replica's number -> the place of its last death, or None if that was before its first step."""
        self._at_sample = defaultdict(list)
        """A shard and a batch -> the deaths there since it was last trained."""
        self._at_step = defaultdict(list)
        """A step -> the deaths there since a replica has last got past it."""

    def note_sent(self, replica, message, now):
        self._under_way.append((now + self._report_seconds, replica, message))

    def note_end(self, replica, now):
        while self._under_way and self._under_way[0][0] <= now:
            _, sender, message = self._under_way.popleft()
            if sender not in self._ended:
                self._receive(sender, message)
        self._ended.add(replica)
        place = self._last_deaths[replica.number] = self._places.pop(replica, None)
        if place is None:
            return
        self._at_step[place.step].append(place)
        for sample in place.samples:
            self._at_sample[sample].append(place)

    def repeat_at_batch(self, replica_number):
        """Return whether deaths have followed the batch of this replica's last death to other hosts."""
        last = self._last_deaths.get(replica_number)
        at_samples = [self._at_sample[sample] for sample in last.samples] if last else []
        return any(sum(later.host != each[0].host for later in each[1:]) >= REPEATS for each in at_samples)

    def repeat_at_step(self, replica_number):
        """Return whether a replica has died again at the step of this one's last death, after enough replayed steps."""
        last = self._last_deaths.get(replica_number)
        replays = defaultdict(list)
        for death in self._at_step[last.step] if last else []:
            replays[death.replica].append(death.step - death.first_step)
        return any(_prove_the_code(each[1:]) for each in replays.values())

    def _receive(self, sender, message):
        match message:
            case AtStep():
                host = sender.number if self._is_local else sender.hosts.host.name
                place = self._places.setdefault(sender, _Place(sender.number, host, first_step=message.step))
                place.step = message.step
                place.samples = [(message.shard, batch) for batch in message.batches]
                self._forget_steps(message.step - 1)
                self._forget_batches(message.shard, message.batches.start - 1)
            case QuorumRequested() if sender in self._places:
                self._places[sender].samples = []
            case CheckpointSaved():
                self._forget_steps(message.step)

    def _forget_steps(self, passed):
        for step, deaths in self._at_step.items():
            if step <= passed:
                deaths.clear()

    def _forget_batches(self, shard, trained):
        for (its_shard, batch), deaths in self._at_sample.items():
            if its_shard == shard and batch <= trained:
                deaths.clear()
