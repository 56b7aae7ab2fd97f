"""The configuration of a tracker, and what it has written for TensorBoard."""

from types import SimpleNamespace

from tensorboard.backend.event_processing.event_accumulator import SCALARS, EventAccumulator

from monarch_titan.config.loader import load


def configured(tensorboard=True, wandb=False, replicas=False):
    switches = f"metrics.enable_tensorboard={tensorboard}", f"metrics.enable_wandb={wandb}"
    return SimpleNamespace(
        metrics=load("llama3_debug", *switches).metrics,
        monarch=SimpleNamespace(tracker=SimpleNamespace(replicas=replicas)),
        to_dict=lambda: {"training": {"steps": 40}},
    )


def curves(folder):
    log = EventAccumulator(str(folder / "tb"), size_guidance={SCALARS: 0})
    log.Reload()
    return {name: log.Scalars(name) for name in log.Tags()["scalars"]}
