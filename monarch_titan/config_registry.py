"""The plugin's side of TorchTitan's entry point: ``--module monarch_titan --config NAME``.

``NAME`` is a TOML file, a recipe, or a function of this module. These debug models train on a CPU in seconds, on real
text, with a tokenizer that needs no download.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

from monarch_titan.cli.main import load_or_exit, run_and_report
from monarch_titan.config.defaults import extend_collective_timeouts
from monarch_titan.runtime import entry_point, titan_flags
from monarch_titan.titan import installed
from monarch_titan.titan.user_code.calls import from_entry_point
from monarch_titan.training.trainer import MonarchTrainer, as_monarch

__all__ = ["deepseek_v3_debug_diloco", "llama3_debug_diloco"]


def llama3_debug_diloco() -> MonarchTrainer.Config:
    """TorchTitan's Llama 3 debug model; DiLoCo every 20 steps over 3 replicas of 2 ranks."""
    return _debug("llama3")


def deepseek_v3_debug_diloco() -> MonarchTrainer.Config:
    """TorchTitan's DeepSeek-V3 debug model (mixture of experts); DiLoCo every 20 steps over 3 replicas of 2 ranks."""
    return _debug("deepseek_v3")


def _debug(module: str) -> MonarchTrainer.Config:
    config = as_monarch(installed.base_configs().debug_config(module))
    config.torchtitan.module = "monarch_titan"
    config.torchtitan.config = f"{module}_debug_diloco"
    config.monarch.num_replicas = 3
    config.monarch.procs_per_host = 2
    config.monarch.too_few_gpus = "cpu"
    extend_collective_timeouts(config, lambda _: False)
    return config


def __getattr__(name: str) -> Callable[[], MonarchTrainer.Config]:
    """Offer a TOML file or a recipe to TorchTitan as a configuration function."""
    if not titan_flags.names_configuration(name):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return lambda: load_or_exit(name, titan_flags.leading_overrides())


class TitanRun:
    """A whole run with a trainer's interface, which ``Config.build()`` returns to TorchTitan's main."""

    def __init__(self, config: MonarchTrainer.Config) -> None:
        self.config = config
        base = config.torchtitan
        module = titan_flags.flag("module")
        if module and not (base.module or base.model):  # a user's function, which the run's config.toml must name
            base.module = module
            base.config = titan_flags.flag("config")

    def train(self) -> None:
        """Train with the terminal view. On failure, exit with the same code as ``monarch-titan train``."""
        entry_point.ends_with_its_run = bool(titan_flags.flag("module"))
        with from_entry_point(self.config, titan_flags.flag("module"), titan_flags.flag("config")):
            if code := run_and_report(self.config):
                sys.exit(code)

    def close(self) -> None:
        """Do nothing: ``train`` leaves nothing open."""
