"""Train small models with the installed TorchTitan, whichever it is.

python -m tests.support.comparisons.either_version CASES

``CASES`` is a JSON list of ``[folder, module, flavor, ranks, overrides]``. Each case leaves ``steps.json`` in its
folder, with the loss and the gradient norm of each step, and the ranks' logs.
"""

from __future__ import annotations

import json
import os
import sys
import traceback
from pathlib import Path
from typing import Any

import torch.distributed as dist

from monarch_titan import titan
from monarch_titan.config.loader import load
from monarch_titan.launch.contracts import reserved_port
from tests.support.runs.ranks import Notes, _wait

OPTIONS = """
hf_assets_path = "byte_tokenizer"
dataloader.dataset = "local_text"
training.steps = 6
training.seq_len = 32
training.local_batch_size = 2
training.mixed_precision_param = "float32"
training.disable_cuda_graphs = true
lr_scheduler.warmup_steps = 2
checkpoint = {enable = true, interval = 3}
metrics.log_freq = 1
debug.seed = 0
"""


def configured(folder: Path, module: str, flavor: str, *overrides: str) -> Any:
    """Return the configuration of a flavor's first two layers at a quarter of their width."""
    from tests.support.titan import model_of, narrow  # after the CPU device

    folder.mkdir(parents=True, exist_ok=True)
    (folder / "text.txt").write_text(" ".join(str(number**3) for number in range(2000)))
    (folder / "run.toml").write_text(f'{OPTIONS}torchtitan = {{module = "{module}", flavor = "{flavor}"}}\n')
    config = load(
        folder / "run.toml", f"dump_folder={folder}", f"dataloader.dataset_path={folder}/text.txt", *overrides
    )
    model = model_of(config)
    model.layers = model.layers[:2]
    return narrow(config)


def _train(config: Any, rank: int, ranks: int, port: int) -> None:
    folder = Path(config.dump_folder)
    log = os.open(folder / f"rank_{rank}.log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    os.dup2(log, 1)
    os.dup2(log, 2)
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(ranks), LOCAL_WORLD_SIZE=str(ranks))
    os.environ.update(MASTER_ADDR="localhost", MASTER_PORT=str(port))
    try:
        titan.start_logging()
        trainer = config.build()
        notes = trainer.metrics_processor.logger = Notes()
        trainer.metrics_processor.loggers = [notes]  # its name since TorchTitan 0.5
        trainer.train()
        if trainer.reports_loss():
            (folder / "steps.json").write_text(json.dumps(notes.steps))
        dist.barrier()
        trainer.checkpointer.close()
        os._exit(0)
    finally:
        traceback.print_exc()
        os._exit(1)


def main() -> None:
    import monarch_titan.host.preload  # noqa: F401 (the CPU device comes before anything of TorchTitan)

    for folder, module, flavor, ranks, overrides in json.loads(sys.argv[1]):
        config = configured(Path(folder), module, flavor, f"monarch.procs_per_host={ranks}", *overrides)
        port, reserved = reserved_port("localhost")
        with reserved:
            _wait({os.fork() or _train(config, rank, ranks, port): rank for rank in range(ranks)})


if __name__ == "__main__":
    main()
