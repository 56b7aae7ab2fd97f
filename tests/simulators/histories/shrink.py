"""Shortens a history for as long as it breaks the same rule."""

import dataclasses
from dataclasses import replace

from tests.simulators.histories.history import Fault, FaultHistory, Timing


def shrink(history, kind, play):
    """Return a history with fewer faults, options and steps that has a violation of the same kind."""

    def has_it(candidate):
        try:
            return kind in play(candidate).broken
        except ValueError:  # its options no longer fit together
            return False

    effective = play(history).struck
    struck = replace(history, faults=[fault for fault in history.faults if fault in effective])
    history = struck if has_it(struck) else history
    for simpler in (_fewer_bursts, _fewer_steps, _fewer_faults, _fewer_options, _plainer, _fewer_faults):
        tried = []
        while candidate := next((each for each in simpler(history) if each[0] not in tried), None):
            name, changed = candidate
            tried.append(name)
            if changed != history and has_it(changed):
                history = changed
    return history


# Each yields a name for a change, by which it is tried only once, and the changed history.


def _fewer_bursts(history):
    steps = sorted({fault.step for fault in history.faults}, reverse=True)
    for step in steps:
        yield ("before", step), replace(history, faults=[fault for fault in history.faults if fault.step >= step])
    for step in steps:
        yield step, replace(history, faults=[fault for fault in history.faults if fault.step != step])


def _fewer_faults(history):
    for fault in reversed(history.faults):
        yield fault, replace(history, faults=[each for each in history.faults if each is not fault])


def _fewer_steps(history):
    last = max((fault.step for fault in history.faults), default=0)
    for steps in (last + 40, last + 20, last + 4):
        if steps < history.option("training.steps"):
            yield steps, replace(history, options=history.options | {"training.steps": steps})


def _fewer_options(history):
    for name in history.options:
        yield name, replace(history, options={key: value for key, value in history.options.items() if key != name})


def _plainer(history):
    yield "timing", replace(history, timing=Timing())
    yield "seed", replace(history, seed=0)
    yield "room", replace(history, is_full=False)
    yield "hosts", replace(history, is_local=FaultHistory().is_local)
    for each in dataclasses.fields(Timing):
        yield each.name, replace(history, timing=replace(history.timing, **{each.name: each.default}))
    for index, fault in enumerate(history.faults):
        plain = Fault(fault.kind, fault.step)
        for name in ("after", "skip", "hits", "at"):
            changed = replace(fault, **{name: getattr(plain, name)})
            yield (
                (index, name),
                replace(history, faults=[changed if each is fault else each for each in history.faults]),
            )
