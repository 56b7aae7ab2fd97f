"""Draws a history from a seed. Even seeds keep the default options, apart from the run's size and its method.

Each history has only a few kinds of faults, so that each kind meets the others often. They come in bursts: the first
fault starts a recovery, a stop, a save or a change of scale, and the next ones aim at the moments of that. A burst
has a victim, so that its faults can hit that replica again and again, or all others while it is in trouble.
"""

import random
from dataclasses import replace

from tests.simulators.histories.history import ALL, Fault, FaultHistory, Timing, freezing

TRAINING = ("forward",) * 4 + ("quorum", "connect", "sum", "confirm", "vote", "OuterStep", "store", "CopyKept")
SAVING = ("SaveStarted", "disk", "disk", "disk", "CheckpointSaved")
RECOVERY = (
    *("ReplicaFailed", "launched", "built", "send", "heal", "SourceUsed", "StateAdopted", "Restarted"),
    *("QuorumRequested", "QuorumFormed", "quorum", "connect", "sum", "confirm", "forward", "forward"),
)
ENDING = ("RunEnding", "quorum", "sum", "confirm", "TrainerFinished", "heal", *SAVING)
RESTART = ("Restarted", "launched", "launched", "built", "SourceUsed", "QuorumRequested", "forward")
"""The moments that follow the loss of all replicas."""
SCALING = ("Scaled", "ReplicaLeft", *RECOVERY)

AFTERMATH = {"stop": ENDING + RECOVERY[:4], "scale": SCALING, "preempt": SAVING, "near_time_limit": SCALING}
"""The moments that follow a kind of fault. After the others, those of a recovery follow."""

EVERYWHERE = (
    *("stop", "stop", "scale", "scale", "freeze", "slow_down", "cut_power", "kill_lighthouse", "break_sum"),
    *("fill_disk", "lose_copies"),
)
ON_CLUSTERS = (*("lose_host", "cut_link", "kill_controller") * 2, "preempt", "near_time_limit")

LATE = ("stop", "kill_controller")
"""These also aim at the end of a recovery, when the replicas of one window have come by different paths."""

ABSENCES = ("lose_host", "cut_link")
"""After these, the others may train on for several windows before the next fault."""

REPEATED_MOMENTS = {"disk": 10, "store": 10, "send": 12}
"""Moments that come many times in a row -> how many a fault may let pass."""


def draw(seed):
    """Return the history of a seed."""
    rng = random.Random(seed)
    options = _size(rng)
    if seed % 2:
        options |= _variations(rng, options)
    window = _window(options)
    step = rng.choice([0.1, 0.5, 2.0])
    timing = Timing(
        step=step,
        start=round(step * window * rng.choice([0.02, 0.1, 0.3, 0.3, 1.2]), 3),
        exchange=rng.choice([0.05, 1.0]),
        transfer=rng.choice([0.05, 0.05, 1.0, 4.0]),
        copy=step * rng.choice([0.04, 1.0, 1.0]),
        disk=rng.choice([0.01, 0.1, 1.0]),
        notice=rng.choice([0.05, 0.5]),
        report=rng.choice([0.0005, 0.0005, 0.02]),
    )
    is_local = rng.random() < 0.2
    faults = _faults(rng, options, timing, is_local=is_local)
    if "dataloader.lengths" in options:
        _choose_end(rng, options)
    if rng.random() < 0.2:
        options["torchtitan.config"] = "plain_job"
    elif rng.random() < 0.25:
        options |= freezing(rng.randint(1, max(fault.step for fault in faults)))
    return FaultHistory(
        options=options, faults=faults, timing=timing, is_local=is_local, is_full=seed % 3 == 0, seed=seed
    )


def _choose_end(rng, options):
    """Let the data end the run, or make the data longer than the plan, so that only some shards end."""
    if rng.random() < 0.5:
        options["training.steps"] *= 6
    else:
        options["dataloader.lengths"] = [round(1.5 * length) for length in options["dataloader.lengths"]]


def _is_synchronous(options):
    return options.get("fault_tolerance.semi_sync_method") == "none"


def _window(options):
    """Return the steps between two outer steps, or as many synchronous steps as take about that much work."""
    return 6 if _is_synchronous(options) else options.get("fault_tolerance.sync_steps", 20)


def _size(rng):
    options = {"monarch.num_replicas": rng.choice([2, 2, 3, 3, 4])}
    if rng.random() < 0.3:
        options["fault_tolerance.semi_sync_method"] = "none"
    return options | _length(rng, _window(options), rng.choice([2, 3, 5]))


def _length(rng, window, windows):
    return {
        "training.steps": windows * window + rng.choice([0, rng.randrange(window)]),
        "checkpoint.interval": window * rng.choice([1, 2, 2, 3]),
    }


def _variations(rng, given):
    def sometimes(share, options):
        return options if rng.random() < share else {}

    replicas = given["monarch.num_replicas"]
    if rng.random() < 0.05:
        return {"monarch.num_replicas": 1, "monarch.max_replicas": 1, "fault_tolerance.enable": False}
    options = {"monarch.max_replicas": replicas + rng.choice([0, 1, 2])}
    if _is_synchronous(given):
        options |= _length(rng, 6, rng.choice([3, 3, 11]))  # a shard moves after 50 steps
    else:
        options["fault_tolerance.sync_steps"] = window = rng.choice([6, 6, 10, 20])
        options |= _length(rng, window, rng.choice([40, 90]) // window)
        fragments = {"fault_tolerance.num_fragments": 2}
        fragments |= sometimes(0.4, {"fault_tolerance.fragment_sync_delay": rng.choice([1, 2])})
        fragments |= sometimes(0.3, {"fault_tolerance.fragment_update_alpha": 0.5})
        delay = {"fault_tolerance.fragment_sync_delay": 2, "fault_tolerance.fragment_update_alpha": 0.5}
        options |= sometimes(0.2, fragments) or sometimes(0.1, delay)
    share = options["training.steps"] * replicas / options["monarch.max_replicas"]
    lengths = [int(share * rng.uniform(0.5, 1)) for _ in range(options["monarch.max_replicas"])]
    options |= sometimes(0.25, {"dataloader.lengths": lengths}) or sometimes(0.1, {"monarch.global_batch": "fixed"})
    options |= sometimes(0.2, {"monarch.spares": 1})
    options |= sometimes(0.15, {"monarch.min_replicas": 2})
    options |= sometimes(0.3, {"monarch.recovery.copy_interval": 0})
    options |= sometimes(0.1, {"monarch.recovery.heal_within_window": False})
    options |= sometimes(0.15, {"monarch.lighthouse.max_join_wait_ms": 3000})
    options |= sometimes(0.2, {"checkpoint.keep_latest_k": 2}) or sometimes(0.2, {"checkpoint.enable": False})
    options |= sometimes(0.4, {"monarch.callbacks": ["tests.simulators.histories.tally.Idle"]})
    quick = {"monarch.recovery.backoff_seconds": 0, "monarch.lighthouse.heartbeat_timeout_ms": 5000}
    return options | sometimes(0.35, quick)


def _faults(rng, options, timing, *, is_local):
    possible = EVERYWHERE if is_local else EVERYWHERE + ON_CLUSTERS
    kinds = ["kill"] * rng.choice([1, 3, 6]) + rng.sample(possible, rng.randint(1, 4))
    if "monarch.spares" in options:
        kinds.append("kill_spare")
    damage_share = 0.5 if "monarch.callbacks" in options else 0.15  # a user's code makes damage harder to tell
    if options.get("fault_tolerance.enable", True) and rng.random() < damage_share:
        kinds += ["damage"] * 2
    bursts = rng.choice([1, 2, 3]) * min(6, options["training.steps"] // _window(options)) + 1
    return [fault for _ in range(bursts) for fault in _burst(rng, kinds, options, timing)]


def _burst(rng, kinds, options, timing):
    steps = options["training.steps"]
    step = rng.choice([rng.randint(1, steps)] * 9 + [steps])
    victim = rng.randrange(options["monarch.num_replicas"])
    moments = rng.choice([TRAINING, TRAINING, TRAINING, SAVING])
    for number in range(rng.choice([1, 2, 3, 4, 6])):
        kind = rng.choice(kinds)
        if number and kind in LATE and rng.random() < 0.5:
            moments = ("ReplicaRejoined",)
        fault = _fault(rng, kind, step, rng.choice(moments), options, timing)
        yield (fault := _aimed(rng, fault, victim, options, is_first=not number))
        yield from _sequel(rng, fault, victim, options, timing)
        if kind in ABSENCES and rng.random() < 0.5:
            step += rng.randrange(3 * _window(options))
        moments = RESTART if fault.hits == ALL else AFTERMATH.get(kind, RECOVERY)


def _sequel(rng, fault, victim, options, timing):
    """Yield, by chance, the faults that make the worst of a fault."""
    if fault.kind == "kill" and rng.random() < 0.15:
        # A crash loop, which may leave several requests for a quorum behind.
        again = replace(fault, at=rng.choice([fault.at, "quorum"]), of=victim, hits=(), skip=0, after=0.0)
        yield from (replace(again) for _ in range(rng.choice([2, 3])))
    if fault.kind == "kill_controller" and rng.random() < 0.5:
        # The replicas can then only save within their window.
        yield replace(fault, kind="kill_lighthouse", at="forward", of=None, skip=rng.randrange(4), step=fault.step + 1)
    if fault.kind == "cut_link" and rng.random() < 0.4:
        # Only the replica that is cut off survives, behind a checkpoint.
        yield replace(fault, of=victim, hits=(), seconds=4 * timing.step * _window(options) + 5)
        loss = rng.choice(["kill", "lose_host"])
        later = fault.step + _window(options)
        yield Fault(loss, later, "CheckpointSaved", hits=_others(victim, options), seconds=1)


def _aimed(rng, fault, victim, options, *, is_first):
    """Return a fault with its victims."""
    aims = [{}, {"of": victim}, {"hits": (victim,)}]
    if not is_first:
        aims += [{}, {"hits": (rng.choice(_replicas(options)),)}]
    if fault.kind == "damage":  # it strikes within a step, whose own check can then see it
        aims = [{}, {"of": victim}]
    if fault.kind == "lose_copies" or (fault.kind in ("kill", "lose_host") and rng.random() < 0.2):
        aims = [{"hits": ALL}, {"hits": _others(victim, options)}]
    return replace(fault, **rng.choice(aims))


def _replicas(options):
    return range(options.get("monarch.max_replicas", options["monarch.num_replicas"]))


def _others(victim, options):
    return tuple(each for each in _replicas(options) if each != victim)


def _fault(rng, kind, step, moment, options, timing):
    if kind == "damage":
        return Fault(kind, step, skip=rng.randrange(4))
    replicas = options["monarch.num_replicas"]
    window = timing.step * _window(options)
    sizes = range(options.get("monarch.min_replicas", 1), options.get("monarch.max_replicas", replicas) + 1)
    durations = {
        "freeze": [2, 6, 100],
        "kill_controller": [6, 30],
        "lose_host": [1, window, 4 * window],
        "preempt": [5, 30],
        "near_time_limit": [1, 4 * window],
        "slow_down": [3 * window],
        "fill_disk": [1, 30],
        "cut_link": [3, 40, 4 * window],
    }
    return Fault(
        kind,
        step,
        moment,
        skip=rng.randrange(REPEATED_MOMENTS.get(moment, 2)),
        after=round(rng.choice([0, 0, 0.002, timing.step, 5 * timing.step]) * rng.random(), 4),
        seconds=rng.choice(durations.get(kind, [0.0])),
        replicas=rng.choice(sizes) if kind == "scale" or (kind == "stop" and rng.random() < 0.3) else 0,
    )
