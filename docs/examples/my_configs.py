"""A job on SLURM without a TOML file, for TorchTitan 0.4 and 0.5. Put your function in place of ``llama3_debugmodel``.

1. To check it, write ``torchtitan = { module = "my_configs", config = "job" }`` into own.toml, and run
   ``monarch-titan validate own.toml``.
2. End the controller.sh of the guide for SLURM with
   ``exec python -m torchtitan.train --module my_configs --config job``.
   That process is the controller, so use neither torchrun nor srun.
3. Run ``sbatch controller.sh``, and again to resume. ``attach``, ``stop`` and ``export`` take the folder ``own_run``.

On TorchTitan 0.3, import ``llama3_debugmodel`` from ``torchtitan.models.llama3.config_registry``, call it without
arguments, and set ``config.training.seq_len``.
"""

from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

import monarch_titan as mt
from monarch_titan.titan.text_loader import LocalTextDataLoader


def job():
    config = mt.MonarchTrainer.Config.based_on(llama3_debugmodel(seq_len=128), dump_folder="own_run")
    config.hf_assets_path = "byte_tokenizer"  # or your tokenizer's folder
    config.dataloader = LocalTextDataLoader.Config(dataset_path="texts")
    config.training.steps = 10_000
    config.monarch.scheduler = "slurm"
    config.monarch.num_replicas = 2
    config.monarch.procs_per_host = 8  # one rank per GPU of a host; in a partition without GPUs, set 1
    config.monarch.slurm.partition = "gpu"
    config.monarch.slurm.time = "24:00:00"
    return config
