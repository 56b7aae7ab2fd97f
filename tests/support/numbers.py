"""A dataloader for tests of what is read."""

from monarch_titan.rank.data_position import ShardBatches, ShardReader


class Numbers:
    """A dataloader of consecutive numbers, from any of them on."""

    def __init__(self, end=None):
        self.next, self.end = 0, end

    def __iter__(self):
        while self.next != self.end:
            self.next += 1
            yield self.next - 1

    def state_dict(self):
        return self.next

    def load_state_dict(self, state):
        self.next = state


def shards(seen, replica=0):
    """What a replica reads, whose shards are all consecutive numbers."""
    return ShardReader(ShardBatches(Numbers(), shard=replica), seen, load)


def load(shard):
    """What another has left, from its beginning."""
    return ShardBatches(Numbers(), shard=shard)
