"""Make a run start from the weights of ``torchtitan.model``.

Their folder depends on the host, so it enters the configuration only when a run starts, and never its ``config.toml``.
"""

from __future__ import annotations

from pathlib import Path

from monarch_titan.options.given import require
from monarch_titan.titan.contract import TitanOptions
from monarch_titan.titan.hf import hub
from monarch_titan.titan.hf.architecture import PublishedArchitecture
from monarch_titan.titan.hf.transformers_config import moe_of

SHARED_FOLDER = "published_model"
"""The folder in ``dump_folder`` that holds the download for a cluster."""


def check_published(options: TitanOptions) -> None:
    """Raise ConfigError for an option that contradicts ``torchtitan.model``."""
    base = options.config.torchtitan
    if not base.model:
        return
    file = PublishedArchitecture(hub.model_folder(base))
    rule = f"be at most {file.context}, the max_position_embeddings of {base.model}"
    require(options.seq_len <= file.context, "training.seq_len", rule, options.seq_len)
    if not base.train_from_scratch:
        file.is_quantized()
        load_only = "checkpoint.load_only"
        rule = f"be true to load the model's weights (to save nothing, set {load_only})"
        require(options.checkpoints, "checkpoint.enable", rule, False)


def lacks_balancing(options: TitanOptions) -> bool:
    """Return whether nothing balances the load of a published model's experts, as for Qwen3 on TorchTitan 0.3."""
    layers = options.model.layers if options.config.torchtitan.model else ()
    experts = [moe for moe in map(moe_of, layers) if moe is not None]
    return options.config.torchtitan.routing == "torchtitan" and not all(
        moe.load_balance_coeff or getattr(moe.router, "aux_loss", None) for moe in experts
    )


def fetch_published(options: TitanOptions) -> None:
    """Download the model once for all replicas, and set its folder in the configuration. Raises ConfigError."""
    if not (base := options.config.torchtitan).model:
        return
    shared = (
        None
        if options.config.monarch.scheduler == "local"
        else Path(options.config.dump_folder).absolute() / SHARED_FOLDER
    )
    folder = hub.fetch(base, weights=_needs_weights(options), shared=shared)
    if options.config.hf_assets_path == str(hub.model_folder(base)):
        options.config.hf_assets_path = str(folder)
    use_published_weights(options, folder)


def use_published_weights(options: TitanOptions, folder: Path | None = None) -> None:
    """Set the initial weights in place, unless they are set. Without a folder, they come from this host's cache."""
    if not _needs_weights(options):
        return
    check_published(options)
    folder = folder or hub.fetch(options.config.torchtitan, weights=True)
    loading = options.checkpoint_options
    is_gone = folder == hub.stand_in(options.config.torchtitan.model)  # then the weights come from the run's checkpoint
    loading.initial_load_path = options.config.torchtitan.model if is_gone else str(folder)
    loading.initial_load_in_hf = loading.initial_load_model_only = True
    loading.initial_load_in_hf_quantized = PublishedArchitecture(folder).is_quantized()


def _needs_weights(options: TitanOptions) -> bool:
    base = options.config.torchtitan
    return bool(base.model) and not (base.train_from_scratch or options.checkpoint_options.initial_load_path)
