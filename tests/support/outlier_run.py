"""The events of 40 steps of three replicas with an outlier. Each sound value is 3, and each wrong one 300."""

from dataclasses import replace

from monarch_titan.control.events import HAS_OUTLIER, Metrics, OutlierFound, Quorum, Step, Validation
from tests.support import made_events
from tests.support.made_events import START, outer

ALL = (0, 1, 2)
STARTED = replace(made_events.STARTED, step_tokens=100, step_batches=1)


def steps(first, last, wrong=()):
    for step in range(first, last + 1):
        for replica in ALL:
            value = 300.0 if replica in wrong else 3.0
            where = {"time": START + step, "replica": replica, "step": step}
            yield Step(loss=value, grad_norm=value, tokens=100, seconds=1.0, **where)
            yield Metrics(values={"own": value}, **where)
            if step % 15 == 0:
                yield Validation(loss=value, **where)


def commits(step, without=(), window=20):
    seen = [step - window * (each in without) for each in ALL]
    where = {"step": step, "seen_batches": seen}
    return [replace(outer(step, each, step // window), contributed=each not in without, **where) for each in ALL]


def found(replica, step, action, in_all=False, checkpoint=None):
    where = {"time": START + step, "replica": replica, "step": step, "shard": replica}
    stats = {"values": {"loss": 300.0}, "limits": {"loss": 9.0}}
    return OutlierFound(action=action, in_all=in_all, checkpoint=checkpoint, **where, **stats)


def _refusal():
    healing = Quorum(time=START + 40, replica=1, quorum_id=2, participants=3, healing=True, seconds=0.1)
    return [found(1, 40, "left out"), *(outer(40, each, 2, error=HAS_OUTLIER) for each in ALL), healing]


def left_out():
    return [STARTED, *steps(1, 20), *commits(20), *steps(21, 40, wrong=[1]), *_refusal(), *commits(40, without=[1])]


def spike(action, continues_at=40):
    run = [STARTED, *steps(1, 20), *commits(20), *steps(21, 40, wrong=ALL)]
    for commit in commits(40, without=ALL):
        run += [found(commit.replica, 40, action, in_all=True), replace(commit, step=continues_at)]
    return run


def undone():
    again = (replace(each, time=each.time + 20) for each in (*steps(21, 40), *commits(40)))
    return [*spike("window undone", continues_at=20), *again]


def with_averaged_gradients():
    run = [replace(STARTED, method="none")]
    for step in range(1, 40):
        run += [*steps(step, step), *commits(step, window=1)]
    return [*run, *_refusal(), *steps(40, 40, wrong=[1]), *commits(40, without=[1], window=1)]
