"""The promises of docs/failures.md, checked on the story of a schedule. Each check yields a sentence per breach."""

from __future__ import annotations

import json
from collections import defaultdict

from monarch_titan.control.events import (
    DataEnded,
    OuterStep,
    OutlierFound,
    ReplicaFailed,
    ReplicaFinished,
    ReplicasDiffer,
    ReplicaStarted,
)
from tests.soak.audit import WRONG
from tests.soak.cluster import KILLED

FOLLOW_UPS = "its copy in host memory is lost", "it failed when only some ranks had theirs"
"""Failures that a kill at the wrong moment may add."""

AFTER_DAMAGE = "an outlier", "no replica is healthy", "its last state cannot be saved"

ENDS = "left to heal from", "monarch.min_replicas is", "replicas left", "a spike has outlasted"
"""Reasons for which a run may fail. The same command must then continue it."""


def broken(story):
    """Return the breaches of all promises."""
    path = story.folder / "audit.jsonl"
    text = path.read_text(encoding="utf-8") if path.exists() else ""
    lines = [json.loads(line) for line in text.splitlines() if line.endswith("}")]  # a kill has cut the others
    checks = _equal_after_each_outer_step, _each_sample_once, _never_behind_a_checkpoint, _only_victims_fail, _ends_well
    checks += (_only_damage_is_left_out,)
    return list(dict.fromkeys(sentence for check in checks for sentence in check(story, lines)))


def _of(kind, lines):
    return [line for line in lines if line["kind"] == kind]


def _events(story, kind):
    return [event for event in story.events if isinstance(event, kind)]


def _equal_after_each_outer_step(story, lines):
    groups = defaultdict(list)
    for line in _of("commit", lines):
        groups[line["quorum"], line["outer_step"], line["rank"]].append(line)
    for (_, outer_step, _), group in groups.items():
        for name in ("step", "state", "lineage"):
            if len(values := {line[name] for line in group}) > 1:
                yield f"the replicas differ in their {name} after outer step {outer_step}: {sorted(values)}"


def _each_sample_once(story, lines):
    """The samples that an outer step counts are those in one member's weights, in order, or count as skipped."""
    offers = defaultdict(list)
    for line in _of("offer", lines):
        offers[line["quorum"], line["parent"], line["rank"]].append(line["samples"])
    for line in _of("commit", lines):
        where, skipped = f"outer step {line['outer_step']}", line["skipped"] - line["skipped_before"]
        for shard, (first, end) in enumerate(zip(line["before"], line["counts"], strict=True)):
            offered = (
                [i for s, i in each if s == shard] for each in offers[line["quorum"], line["parent"], line["rank"]]
            )
            if line["spike"] or list(range(first, end)) not in offered:
                skipped -= end - first
            if end < first or (first < end and skipped < 0):
                yield f"{where} counts samples {first} to {end} of shard {shard}, which no member has trained once"
        if line["skipped"] and story.config.monarch.recovery.outliers != "skip":
            yield f"{where} has skipped data, although the user has not chosen that"
        if skipped > 0:
            yield f"{where} counts {skipped} trained samples as skipped"
        for shard, index in line["own"]:
            if shard < 0 or not line["before"][shard] <= index < line["counts"][shard]:
                yield f"{where} does not count a sample of shard {shard} that replica {line['replica']} has sent"


def _is_damaged(story):
    return story.config.monarch.callback_options["Audit"]["damage"] > 0


def _only_damage_is_left_out(story, lines):
    for line in _of("commit", lines):
        if line["largest"] > WRONG / 1000:
            yield f"a global parameter is {line['largest']:.0f} after outer step {line['outer_step']}"
    for event in [] if _is_damaged(story) or story.spoiled else _events(story, OutlierFound):
        yield f"replica {event.replica} is an outlier at step {event.step} without any damage"


def _never_behind_a_checkpoint(story, lines):
    """One replica's part is a checkpoint of the whole run."""
    parts, saved = defaultdict(set), 0
    for line in lines:
        if line["kind"] == "save":
            parts[key := (line["quorum"], line["step"], line["replica"], line["attempt"])].add(line["rank"])
            saved = max(saved, line["outer_step"]) if len(parts[key]) == line["ranks"] else saved
        elif line["kind"] == "commit" and line["outer_step"] <= saved:
            yield f"outer step {line['outer_step']} is repeated, although outer step {saved} has a complete checkpoint"


def _only_victims_fail(story, lines):
    """A replica fails only if the schedule has hit it, or if it alone has the result of a broken exchange."""
    names, differ = {}, {}
    for event in story.events:
        match event:
            case ReplicaStarted():
                names[event.replica] = event.hosts[0]
            case ReplicasDiffer():
                differ |= dict.fromkeys(event.wrong, event.what)
                if event.what != "history" and not story.spoiled & {names[each] for each in event.wrong}:
                    yield f"the replicas differ in their {event.what} after outer step {event.outer_step}"
            case ReplicaFailed() if names.get(event.replica) not in story.spoiled and not differ.pop(event.replica, ""):
                if not any(cause in event.cause for cause in (KILLED, *FOLLOW_UPS, *AFTER_DAMAGE * _is_damaged(story))):
                    yield f"replica {event.replica} failed by itself ({event.log}): {event.cause}"


def _ends_well(story, lines):
    for end in story.ends:
        if end not in ("succeeded", "stopped") and not any(reason in end for reason in ENDS):
            yield f"the run ended as: {end}"
    if story.ends[-1] != "succeeded":
        yield f"the run has not succeeded after {len(story.ends)} starts"
        return
    step, steps = _events(story, ReplicaFinished)[-1].step, story.config.training.steps
    if step != steps and not _events(story, DataEnded):
        yield f"the run succeeded at step {step} of {steps}"
    if _events(story, DataEnded) and story.config.monarch.global_batch != "fixed":
        names = (json.loads(path.read_text(encoding="utf-8")) for path in story.folder.glob("batches_*.json"))
        sizes = [min(map(len, shard)) for shard in zip(*names, strict=True)]
        if (counts := [each for each in _events(story, OuterStep) if each.committed][-1].seen_batches) != sizes:
            yield f"the data has {sizes} batches, and the run ended with {counts}"
