"""The job of ``monarch-titan demo``: ``configs/local.toml`` with one fault, and as little training as shows it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from monarch_titan import upstream
from monarch_titan.cli.trial_folder import trial_folder
from monarch_titan.config.loader import find, load
from monarch_titan.errors import ConfigError
from monarch_titan.installation import versions
from monarch_titan.options.given import is_within, leaves
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

FILE = Path(__file__).parents[1] / "configs" / "local.toml"
FOLDER = "outputs/demo"

SMALL = ("monarch.procs_per_host=1", "training.local_batch_size=1", "training.seq_len=64")
"""An eighth of the file's tokens, on three ranks instead of six."""

FIT_ANY_SIZE = (
    *("dump_folder", "training.steps", "fault_tolerance", "metrics"),
    *("monarch.num_replicas", "monarch.procs_per_host", "monarch.recovery"),
)
"""With any other option, the demo has the file's size. Tensor parallelism needs the two ranks, a chat may need the 128
tokens, and a checkpoint may be of a run that had both."""


def demo_config(overrides: Sequence[str], *, damage: bool, on_gpus: bool = False) -> MonarchTrainer.Config:
    """Load the job. Halfway through, one rank is killed, or with ``damage`` gets wrong weights."""
    size = SMALL if _fit_any_size(overrides) else ()
    sharing = ["monarch.too_few_gpus=share"] if on_gpus else []
    config = load(FILE, *size, *sharing, *overrides)
    if on_gpus and upstream.accelerator() is None:
        raise ConfigError(f"--gpu needs a GPU that torch {versions.running('torch')} can use, and this host has none.")
    if not installed.titan_options(config).checkpoints:  # who turns them on wants to see the demo resume
        config.dump_folder = trial_folder(config, FOLDER)
    replica = min(1, config.monarch.num_replicas - 1)
    rank = min(1, config.monarch.ranks_per_replica - 1)
    step = installed.titan_options(config).steps // 2
    if damage:
        config.monarch.callbacks.append("monarch_titan.training.demo_damage.Damage")
        config.monarch.callback_options["Damage"] = {"replica": replica, "rank": rank, "step": step}
    else:
        config.monarch.faults.schedule = [f"SIGKILL replica {replica} rank {rank} at step {step}"]
    return config


def _fit_any_size(overrides: Sequence[str]) -> bool:
    options = (option for option, _ in leaves(find(None, overrides)))
    return all(any(is_within(option, known) for known in FIT_ANY_SIZE) for option in options)
