"""Make a run start from the weights of ``torchtitan.model``.

Their folder depends on the host, so it enters the configuration only when a run starts, and never its ``config.toml``.
"""

from __future__ import annotations

from pathlib import Path

from monarch_titan.options.given import require
from monarch_titan.titan import installed
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.hf import hub
from monarch_titan.titan.hf.architecture import Architecture
from monarch_titan.titan.hf.transformers_config import moe_of

SHARED_FOLDER = "published_model"
"""The folder in ``dump_folder`` that holds the download for a cluster."""


def check_published(config: TrainerConfig) -> None:
    """Raise ConfigError for an option that contradicts ``torchtitan.model``."""
    base = config.torchtitan
    options = installed.titan_options(config)
    if not base.model:
        return
    file = Architecture(hub.model_folder(base))
    rule = f"be at most {file.context}, the max_position_embeddings of {base.model}"
    require(options.seq_len <= file.context, installed.option_name("training.seq_len"), rule, options.seq_len)
    if not base.train_from_scratch:
        file.is_quantized()
        load_only = installed.option_name("checkpoint.load_only")
        rule = f"be true to load the model's weights (to save nothing, set {load_only})"
        require(options.checkpoints, installed.option_name("checkpoint.enable"), rule, False)


def published_notes(config: TrainerConfig) -> list[str]:
    """Return a note if nothing balances the load of a published model's experts."""
    layers = installed.titan_options(config).model.layers if config.torchtitan.model else ()
    experts = [moe for moe in map(moe_of, layers) if moe is not None]
    if config.torchtitan.routing != "torchtitan" or all(
        moe.load_balance_coeff or getattr(moe.router, "aux_loss", None) for moe in experts
    ):
        return []
    return ["torchtitan.model: the experts' load is not balanced; torchtitan.routing=transformers adds a loss for that"]


def fetch_published(config: TrainerConfig) -> None:
    """Download the model once for all replicas, and set its folder in the configuration. Raises ConfigError."""
    if not (base := config.torchtitan).model:
        return
    shared = None if config.monarch.scheduler == "local" else Path(config.dump_folder).absolute() / SHARED_FOLDER
    folder = hub.fetch(base, weights=_needs_weights(config), shared=shared)
    if config.hf_assets_path == str(hub.model_folder(base)):
        config.hf_assets_path = str(folder)
    use_published_weights(config, folder)


def use_published_weights(config: TrainerConfig, folder: Path | None = None) -> None:
    """Set the initial weights in place, unless they are set. Without a folder, they come from this host's cache."""
    if not _needs_weights(config):
        return
    check_published(config)
    folder = folder or hub.fetch(config.torchtitan, weights=True)
    options = installed.checkpoint_format(config).options
    is_gone = folder == hub.stand_in(config.torchtitan.model)  # then the weights come from the run's checkpoint
    options.initial_load_path = config.torchtitan.model if is_gone else str(folder)
    options.initial_load_in_hf = options.initial_load_model_only = True
    options.initial_load_in_hf_quantized = Architecture(folder).is_quantized()


def _needs_weights(config: TrainerConfig) -> bool:
    base = config.torchtitan
    return bool(base.model) and not (
        base.train_from_scratch or installed.checkpoint_format(config).options.initial_load_path
    )
