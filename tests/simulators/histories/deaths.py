"""Where the processes of one start have ended. Random kills can repeat at a batch, as bad data does."""

from collections import defaultdict

from monarch_titan.control.reports import AtStep, QuorumRequested

REPEATS = 2
"""Deaths on other hosts after which docs/reference/failures.md blames the data."""


class Deaths:
    """Places each death by the last report of that process that has reached the controller.

    Args:
        report_seconds: the time that a report takes. It is lost if its process ends meanwhile.
        is_local: whether the run is on one machine, where each replica counts as a host.
    """

    def __init__(self, report_seconds, *, is_local):
        self._report_seconds = report_seconds
        self._is_local = is_local
        self._reports = defaultdict(list)
        """The process of a replica -> each report's time of arrival, with the samples that are then in training."""
        self._hosts = defaultdict(list)
        """A shard and a batch -> the host of each death there."""

    def note_sent(self, replica, message, now):
        arrival = now + self._report_seconds
        if isinstance(message, AtStep):
            self._reports[replica].append((arrival, [(message.shard, batch) for batch in message.batches]))
        elif isinstance(message, QuorumRequested):
            self._reports[replica].append((arrival, []))

    def note_end(self, replica, now):
        arrived = [samples for arrival, samples in self._reports.pop(replica, []) if arrival <= now]
        for sample in arrived[-1] if arrived else []:
            self._hosts[sample].append(replica.number if self._is_local else replica.hosts.host.name)

    def follow(self, shard, batch):
        """Return whether a death at a batch has repeated on other hosts."""
        hosts = self._hosts[shard, batch]
        return any(sum(later != host for later in hosts[index:]) >= REPEATS for index, host in enumerate(hosts))
