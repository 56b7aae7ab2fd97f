"""A short training for ``check``: ``python -m monarch_titan.cli.trial LAYERS RECIPE ...``.

Under torchrun it runs TorchTitan's trainer alone, and writes the events of its steps as a run would. A trial of a
single step has no speed to measure, and writes its gradients too.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.control.events import Step, to_json
from monarch_titan.errors import ConfigError, RunFailed
from monarch_titan.gpu_check.gradients import save_gradients
from monarch_titan.gpu_check.runs import LocalJob
from monarch_titan.plugin.api import train
from monarch_titan.titan import bases, installed
from monarch_titan.titan.compat import install_cpu_device, plain_trainer

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


class _StepEvents:
    """Takes the place of TorchTitan's logger."""

    def __init__(self, path: Path, tokens: int) -> None:
        self._file = path.open("w", encoding="utf-8")
        self._tokens = tokens
        self._last = time.perf_counter()

    def log(self, metrics: dict[str, Any], step: int) -> None:
        since = self._last
        self._last = time.perf_counter()
        loss = float(metrics["loss_metrics/global_avg_loss"])
        event = Step(replica=0, step=step, loss=loss, tokens=self._tokens, seconds=self._last - since)
        print(to_json(event), file=self._file, flush=True)

    def close(self) -> None:
        self._file.close()


def _train_alone(config: MonarchTrainer.Config) -> None:
    options = installed.titan_options(config)
    folder = Path(config.dump_folder)
    installed.trainer().prepare(config)
    trainer = plain_trainer(config)
    parts = bases.Adapter(trainer, is_plain=True)
    if os.environ["RANK"] == "0":
        folder.mkdir(parents=True, exist_ok=True)
        parts.logger = _StepEvents(RunFolder(folder).events, options.step_batch * options.seq_len)
    if options.steps == 1:
        optimizer = parts.optimizers.optimizers[0]
        optimizer.register_step_pre_hook(lambda *_: save_gradients(parts.model_parts[0], folder))
    trainer.train()
    trainer.close()
    torch.distributed.destroy_process_group()  # or a rank could exit before its last bytes have reached the others


def train_here(config: MonarchTrainer.Config) -> None:
    """Start a run, or under torchrun train with TorchTitan's trainer alone."""
    if "RANK" in os.environ:
        _train_alone(config)
    else:
        train(config)


def main(layers: str, recipe: str, *options: str) -> None:
    install_cpu_device()
    train_here(LocalJob(int(layers), recipe, options).config())


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except (ConfigError, RunFailed) as error:
        sys.exit(str(error))
