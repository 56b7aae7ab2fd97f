"""Habits of projects that trained on commit 1baaa91d, for TorchTitan 0.3. As a program, it assigns a callback."""

import os
import secrets
import shutil
from dataclasses import dataclass, fields

from torchtitan.models.llama3.config_registry import llama3_debugmodel

import monarch_titan as mt


def small():
    config = llama3_debugmodel()
    del config.model_spec.model.layers[1:]
    config.training.seq_len = 32
    config.training.local_batch_size = 1
    config.training.steps = 8
    config.metrics.log_freq = 1
    config.debug.seed = 0
    return config


def timed(method):
    def wrapper(*arguments):
        return method(*arguments)

    return wrapper


class Logging(mt.MonarchTrainer):
    @dataclass(kw_only=True, slots=True)
    class Config(mt.MonarchTrainer.Config):
        pass

    @timed
    def train_step(self, batches):
        super().train_step(batches)
        self.log(norm=self.model_parts[0].norm.weight.full_tensor().sum().item(), seed=self.config.debug.seed)


def decorator():
    config = small()
    return Logging.Config(**{each.name: getattr(config, each.name) for each in fields(config)})


def drawn_seed():
    config = decorator()
    config.debug.seed = secrets.randbelow(10**6)
    if os.environ.get("RANK", "0") == "0":
        print("seed", config.debug.seed)
    return config


def set_up_on_rank_0():
    if os.environ.get("RANK", "0") == "0":
        shutil.rmtree("run", ignore_errors=True)
    return decorator()


class Quiet(mt.Callback):
    pass


if __name__ == "__main__":
    job = mt.load("job.toml")
    job.monarch.callbacks = [Quiet]
    mt.train(job)
