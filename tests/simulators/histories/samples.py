"""The rule about samples of docs/reference/failures.md, judged by the weights of a tally."""

from collections import defaultdict
from dataclasses import dataclass


@dataclass(kw_only=True, slots=True)
class Pass:
    """A forward pass. Its place in the list of all passes is the number of its weights."""

    shard: int
    batch: int
    step: int
    may_repeat: bool = False
    """Whether an exception of the manual allows its batch to be trained again."""
    may_miss: int = 0
    """The number of fragments that such exceptions allow it to miss."""


def judge_samples(fragments, passes, counted, skipped):
    """Yield the kind and the samples of each broken rule.

    Args:
        fragments: for each fragment, the numbers of its weights that are not 0.
        passes: number -> ``Pass``.
        counted: shard -> the batches that the run claims to have trained or skipped.
        skipped: how many of them it may have skipped.
    """
    reached = defaultdict(int)
    for number in (each for numbers in fragments for each in numbers):
        reached[number] += 1
    by_sample = defaultdict(list)
    for number in reached:
        by_sample[passes[number].shard, passes[number].batch].append(number)
    ends = list(counted)
    for shard, batch in by_sample:
        ends[shard] = max(ends[shard], batch + 1)
    absent = {(shard, batch) for shard, end in enumerate(ends) for batch in range(end)} - by_sample.keys()
    if len(absent) < skipped:
        yield "counted as skipped", f"{skipped} samples, of which only {len(absent)} are not in the model"
    if absent:
        absent -= {(each.shard, each.batch) for each in passes if each and each.may_miss >= len(fragments)}
    lost = absent if len(absent) > skipped else set()
    found = {"lost": lost, "trained twice": set(), "not counted": set(), "in a part of the model": set()}
    for (shard, batch), numbers in by_sample.items():
        if sum(not passes[number].may_repeat for number in numbers) > 1:
            found["trained twice"].add((shard, batch))
        if batch >= counted[shard] and not all(passes[number].may_repeat for number in numbers):
            found["not counted"].add((shard, batch))
        if all(reached[number] + passes[number].may_miss < len(fragments) for number in numbers):
            found["in a part of the model"].add((shard, batch))
    for kind, samples in found.items():
        if samples:
            yield kind, f"{len(samples)} samples as (shard, batch), from {min(samples)} to {max(samples)}"
