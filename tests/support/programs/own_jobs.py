"""One cluster job as a user's function, and callbacks for it, on either TorchTitan."""

import monarch_titan as mt
from monarch_titan.config.loader import base_config
from monarch_titan.options.sections import Base
from monarch_titan.titan import moved_names


def stock():
    return base_config(Base(module="llama3", config="llama3_debugmodel"))


def change(config):
    config.hf_assets_path, config.parallelism.data_parallel_shard_degree = "byte_tokenizer", 2
    config.monarch.scheduler, config.monarch.num_replicas = "slurm", 2
    config.monarch.recovery.hang_timeout_seconds, config.monarch.recovery.max_failures = 700.0, 2
    config.fault_tolerance.num_fragments = 3
    moved_names.write(config, "training.disable_cuda_graphs", True)
    return config


def job():
    config = change(stock())
    config.torchtitan = Base()
    return config


class Count(mt.Callback):
    def __init__(self, name="plain"):
        self.name = name

    def on_step(self):
        self.log(**{self.name: self.trainer.step})
