"""Train small models with the installed TorchTitan, whichever it is.

python -m tests.support.comparisons.either_version CASES

``CASES`` is a JSON list of ``[folder, module, flavor, ranks, overrides]``. Each case leaves ``steps.json`` in its
folder, with the loss and the gradient norm of each step, and the ranks' logs.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from monarch_titan.config.loader import load
from tests.support.runs.ranks import train_on_ranks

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


def main() -> None:
    import monarch_titan.host.preload  # noqa: F401 (the CPU device comes before anything of TorchTitan)

    for folder, module, flavor, ranks, overrides in json.loads(sys.argv[1]):
        config = configured(Path(folder), module, flavor, f"monarch.procs_per_host={ranks}", *overrides)
        Path(folder, "steps.json").write_text(json.dumps(train_on_ranks(config, ranks)), encoding="utf-8")


if __name__ == "__main__":
    main()
