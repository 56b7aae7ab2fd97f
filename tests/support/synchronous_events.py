"""The events of a healthy synchronous run, in the order in which the controller gets them."""

from dataclasses import replace

from monarch_titan.control.events import CheckpointSaved, OuterStep, Quorum, ReplicaStarted, Step
from tests.support.made_events import START, STARTED

STEP_SECONDS = 1.3
LOG_FREQ = 10
CHECKPOINT_INTERVAL = 500
TOKENS = 65_536


def start(replicas, steps):
    yield replace(STARTED, method="none", num_replicas=replicas, ranks_per_replica=8, steps=steps)
    for replica in range(replicas):
        yield ReplicaStarted(time=START, replica=replica, attempt=0, pids={}, actor_pid=1)


def training(replicas, steps, quorum_id=1):
    """Yield the events of a range of steps."""
    for step in steps:
        time = START + STEP_SECONDS * step
        for replica in range(replicas):
            own = {"replica": replica, "participants": replicas}
            yield Quorum(time=time - 0.2, quorum_id=quorum_id, healing=False, seconds=0.0123, **own)
        for replica in range(replicas):
            yield OuterStep(
                time=time,
                replica=replica,
                outer_step=step,
                step=step,
                participants=replicas,
                committed=True,
                contributed=True,
                seconds=0.1234,
                bytes=32_121_044_992,
                first_batch=step - 1,
                training_seconds=1.1234,
                seen_batches=replicas * [step],
                shard=replica,
                waiting_seconds=0.0123,
            )
            if step % LOG_FREQ == 0:
                readings = {"memory": 42.123, "grad_norm": 0.1234, "lr": 0.0002345, "mfu": 41.23, "loss_tokens": TOKENS}
                window = {"tokens": LOG_FREQ * TOKENS, "seconds": LOG_FREQ * STEP_SECONDS}
                yield Step(time=time, replica=replica, step=step, loss=2.123456789012345, **window, **readings)
            if step % CHECKPOINT_INTERVAL == 0:
                saving = {"members": replicas, "seconds": 30.0, "paused_seconds": 0.1, "bytes": 16 * 10**9}
                yield CheckpointSaved(time=time, replica=replica, step=step, outer_step=step, **saving)
