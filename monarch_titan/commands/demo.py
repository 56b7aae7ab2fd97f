"""The job of ``monarch-titan demo``: ``configs/local.toml`` with one fault, and as little training as shows it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from monarch_titan.config.loader import find, load
from monarch_titan.options.given import is_within, leaves
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

FILE = Path(__file__).parents[1] / "configs" / "local.toml"

SMALL = ("monarch.procs_per_host=1", "training.local_batch_size=1", "training.seq_len=64")
"""An eighth of the file's tokens, on three ranks instead of six."""

SIZE_SECTIONS = ("torchtitan", "training", "parallelism", "float8_comm", "monarch.faults")
"""Their options may need the file's two ranks or its batch, as ``parallelism.tensor_parallel_degree=2`` does."""


def demo_config(overrides: Sequence[str], *, damage: bool) -> MonarchTrainer.Config:
    """Load the job. Halfway through, one rank is killed, or with ``damage`` gets wrong weights."""
    config = load(FILE, *overrides)
    # With checkpoints, the demo may resume a run that has the file's size.
    if not (installed.titan_options(config).checkpoints or _depend_on_size(overrides)):
        config = load(FILE, *SMALL, *overrides)
    replica = min(1, config.monarch.num_replicas - 1)
    rank = min(1, config.monarch.ranks_per_replica - 1)
    step = installed.titan_options(config).steps // 2
    if damage:
        config.monarch.callbacks.append("monarch_titan.training.outliers.demo.Damage")
        config.monarch.callback_options["Damage"] = {"replica": replica, "rank": rank, "step": step}
    else:
        config.monarch.faults.schedule = [f"SIGKILL replica {replica} rank {rank} at step {step}"]
    return config


def _depend_on_size(overrides: Sequence[str]) -> bool:
    options = {option for option, _ in leaves(find(None, overrides))} - {"training.steps"}
    return any(is_within(option, section) for option in options for section in SIZE_SECTIONS)
