"""Tells from the keys of a step that TorchTitan has saved whether a job can load it, before any rank tries.

Such a step records no options. What a user's class loads is not judged, because it may want other keys.
"""

from __future__ import annotations

from pathlib import Path

from monarch_titan.errors import ConfigError
from monarch_titan.titan import installed
from monarch_titan.titan.checks.checkpoint_checks import EXCLUDED, recorded
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.saving.checkpoint_reader import VERSION, require_version
from monarch_titan.titan.user_code.inspection import builds_stock, has_own_overrides

GRAIN = "dataloader.version"
"""Of TorchTitan's dataloaders, only that of 0.4 saves this key."""

STATEFUL = "dataloader.world_size"
"""The dataloader of TorchTitan 0.3 saves this key, and so does ``local_text`` on both versions."""

FUSED = ".w13"
"""In the names of the weights that TorchTitan 0.4 has fused, and 0.3 has not."""


def check_version(config: TrainerConfig, keys: list[str]) -> None:
    """Raise ConfigError if the installed TorchTitan's own rules forbid loading a step with these keys."""
    has_fused_weights = any(FUSED in key for key in keys)
    if GRAIN in keys and has_fused_weights:
        require_version({VERSION: 4})
    is_of_0_3 = STATEFUL in keys and not has_fused_weights
    has_ema = any(key.startswith("ema.") for key in keys)
    installed.checkpoint_format(config).check_changes({VERSION: 3 if is_of_0_3 else 4, "ema": has_ema})


def check_entries(config: TrainerConfig, step: Path, keys: list[str]) -> None:
    """Raise ConfigError if a step lacks an entry that the job would load, apart from the weights."""
    from monarch_titan.titan.text_loader import LocalTextDataLoader

    view = installed.checkpoint_format(config)
    loading = installed.titan_options(config).checkpoint_options
    if not all(map(builds_stock, (config, loading, *view.optimizing))) or has_own_overrides(config):
        return

    def require(holds: bool, what: str, parts: tuple[str, ...]) -> None:
        if not holds and parts[0] not in loading.exclude_from_loading:
            remedy = f"use the options of the job that saved it, or set {EXCLUDED} = {list(parts)}"
            raise ConfigError(f"{step} must have {what}, which this job loads, got none: {remedy}.")

    if builds_stock(loader := installed.titan_options(config).data.loader):
        is_stateful = installed.version() == "v3" or isinstance(loader, LocalTextDataLoader.Config)
        require((STATEFUL if is_stateful else GRAIN) in keys, "a position of this kind of dataloader", ("dataloader",))
    require(any(key.startswith("lr_scheduler.") for key in keys), "a learning-rate schedule", ("lr_scheduler",))
    states = {key.rpartition(".")[2] for key in keys if key.startswith("optimizer.")}
    for state in sorted(_optimizer_states(config)):
        require(state in states, f"the optimizer's {state}", view.OPTIMIZER_PARTS)


def _optimizer_states(config: TrainerConfig) -> set[str]:
    """Return names that the state of the job's optimizers has for some parameter."""
    groups = recorded(config)["optimizer"].get("param_groups", [])
    names = {"momentum_buffer"} if config.torchtitan.optimizer == "muon" else set()
    for group in groups:
        if group.get("optimizer_name") in ("Adam", "AdamW"):
            names.add("max_exp_avg_sq" if group.get("optimizer_kwargs", {}).get("amsgrad") else "exp_avg")
    return names
