"""Writes the event file of a long DiLoCo run, with failures and checkpoints, much faster than a run's own log."""

import random
from dataclasses import replace

from monarch_titan.control import events
from monarch_titan.control.folder.event_log import SeenBatches
from tests.support.made_events import START, STARTED

STEP_SECONDS = 5.0
STEP_TOKENS = 2**19
WINDOW = 20
LOG_FREQ = 10
CHECKPOINT_INTERVAL = 500


def write(path, replicas, steps, failure_windows=30):
    """In every ``failure_windows``-th window a replica is killed, and heals in the next outer step."""
    draw = random.Random(0)
    seen = replicas * [0]
    lists = SeenBatches()
    attempts = replicas * [0]
    counts = {"num_replicas": replicas, "steps": steps, "step_tokens": STEP_TOKENS, "step_batches": 1}
    with path.open("w", encoding="utf-8") as file:

        def log(event):
            file.write(events.to_json(lists.omit(event)) + "\n")

        def log_for(members, event, **fields):
            """Log an event for several replicas. Each field is a function of the replica."""
            line = events.to_json(replace(event, replica="@replica@", **{name: f"@{name}@" for name in fields}))
            form = line.replace("{", "{{").replace("}", "}}").replace('"@', "{").replace('@"', "}") + "\n"
            file.writelines(
                form.format(replica=each, **{name: field(each) for name, field in fields.items()}) for each in members
            )

        def log_step(members, step, time):
            loss = 2 + 9 / (1 + step / 2000)
            fixed = {"tokens": LOG_FREQ * STEP_TOKENS, "seconds": LOG_FREQ * STEP_SECONDS, "memory": 151.2, "mfu": 38.5}
            event = events.Step(
                time=time, replica=0, step=step, loss=0, grad_norm=0.21, lr=3e-4 * (1 - step / steps), **fixed
            )
            log_for(members, event, loss=lambda _: loss + 0.05 * draw.random())

        def start(replica, time):
            log(events.ReplicaStarted(time=time, replica=replica, attempt=attempts[replica], pids={}, actor_pid=1))

        log(replace(STARTED, **counts))
        for replica in range(replicas):
            start(replica, START)
        for window in range(1, steps // WINDOW + 1):
            step = window * WINDOW
            time = START + step * STEP_SECONDS
            lost = draw.randrange(replicas) if window % failure_windows == 0 else None
            members = [each for each in range(replicas) if each != lost]
            if lost is not None:
                where = {"replica": lost, "attempt": attempts[lost], "rank": 0, "step": step - 15, "log": ""}
                log(events.ReplicaFailed(time=time - 75, cause="killed by SIGKILL", action="respawn", **where))
                attempts[lost] += 1
                start(lost, time - 60)
            log_step(members, step - LOG_FREQ, time - LOG_FREQ * STEP_SECONDS)
            numbers = {"quorum_id": sum(attempts), "participants": replicas}
            log_for(members, quorum := events.Quorum(time=time - 1, replica=0, healing=False, seconds=0.01, **numbers))
            for each in members:
                seen[each] += WINDOW
            outer = events.OuterStep(
                time=time,
                replica=0,
                outer_step=window,
                step=step,
                participants=replicas,
                committed=True,
                contributed=True,
                seconds=1.0,
                bytes=2**33,
                training_seconds=98.0,
                seen_batches=seen.copy(),
                tokens=sum(seen) * STEP_TOKENS,
                update_norm=0.5,
            )
            first, *others = members
            log(replace(outer, replica=first, shard=first, first_batch=seen[first] - WINDOW))
            log_for(others, lists.omit(outer), shard=lambda each: each, first_batch=lambda each: seen[each] - WINDOW)
            if lost is not None:
                log(replace(quorum, replica=lost, healing=True))
                log(replace(outer, replica=lost, shard=lost, first_batch=seen[lost], contributed=False))
            log_step(members, step, time)
            if step % CHECKPOINT_INTERVAL == 0:
                cost = {"members": replicas, "seconds": 9.0, "paused_seconds": 0.5, "bytes": 2**36}
                saved = events.CheckpointSaved(time=time + 9, replica=0, step=step, outer_step=window, **cost)
                log_for(range(replicas), saved)
