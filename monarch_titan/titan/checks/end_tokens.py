"""Whether LoRA can teach a model the token with which its chats end an answer.

The tokens that a base model has never seen have nearly equal rows in its output layer, and LoRA freezes that layer.
"""

from __future__ import annotations

from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open

from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.errors import ConfigError
from monarch_titan.titan import installed
from monarch_titan.titan.checks.weight_checks import EMBEDDING, HEAD, may_change_model
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.hf import hub
from monarch_titan.titan.hf.hugging_face import stop_tokens
from monarch_titan.titan.hf.safetensors_folder import stored_tensors
from monarch_titan.titan.model.trained_model import adapter_scales
from monarch_titan.titan.rules.common_rules import build_tokenizer

NORM = "model.norm.weight"
WAYS = "start from an Instruct model, or train all weights with torchtitan.lora.rank=0"

ALIKE = 0.1
"""Two rows are alike below this share of the median distance. No two rows of a random layer are."""


def lora_warnings(config: TrainerConfig, end_tokens: set[int]) -> list[str]:
    """Return a warning if chats end their answers with tokens at which the model with adapters has never stopped."""
    if not (config.torchtitan.lora.rank or adapter_scales(installed.titan_options(config).model)):
        return []
    tokenizer = build_tokenizer(config)
    folders = (installed.titan_options(config).initial_weights, config.hf_assets_path)
    stops = (stop_tokens(Path(folder)) for folder in folders if folder)
    if not (unknown := end_tokens - next(filter(None, stops), {tokenizer.eos_id})):
        return []
    names = " and ".join(tokenizer.id_to_token(token) for token in sorted(unknown))
    return [
        f"LoRA may not teach this model to end its answers with {names}, which is not its eos_token_id, because the "
        f"output layer stays frozen; {WAYS}"
    ]


def check_end_tokens(config: TrainerConfig, previous: ResumePoint, end_tokens: set[int]) -> None:
    """Raise ConfigError if no adapters could make a new run's model end even half of its answers."""
    rank = config.torchtitan.lora.rank
    if previous.step or not (rank and end_tokens):
        return
    if may_change_model(config):  # it may train that layer
        return
    if (layer := _output_layer(config)) is None:
        return
    rows, scale = layer
    chances = {token: highest_probability(rows, scale, token) for token in end_tokens if token < len(rows)}
    for token, chance in sorted(chances.items()):
        if chance < 0.5:
            name = build_tokenizer(config).id_to_token(token)
            rule = f"be 0 for chats that end with {name}, which this model's output layer gives at most {chance:.0%}"
            raise ConfigError.must("torchtitan.lora.rank", rule, f"{rank}: LoRA freezes that layer, so {WAYS}")


def highest_probability(rows: torch.Tensor, scale: torch.Tensor, token: int) -> float:
    """Return an upper bound of a token's probability over all inputs of an RMSNorm with ``scale`` and a layer ``rows``.

    The norm's output has a length of at most the root of the width, which limits the lead over each row that is alike.
    """
    own = rows[token].float()
    distances = torch.cat([((part.float() - own) * scale.float()).norm(dim=1) for part in rows.split(4096)])
    leads = distances[distances <= ALIKE * distances.median()] * len(scale) ** 0.5
    return 1 / float((-leads).exp().sum())


def _output_layer(config: TrainerConfig) -> tuple[torch.Tensor, torch.Tensor] | None:
    """Return the first weights of the output layer and its norm, if they are in safetensors on this host."""
    base = config.torchtitan
    is_published = base.model and not base.train_from_scratch
    if not (folder := installed.titan_options(config).initial_weights or (is_published and hub.model_folder(base))):
        return None
    try:
        files = {each.name: each.path for each in stored_tensors(Path(folder)) if not each.sharded}
        head = HEAD if HEAD in files else EMBEDDING
        return _tensor(files[head], head), _tensor(files[NORM], NORM)
    except (OSError, ValueError, KeyError, SafetensorError):  # validate downloads none; check_weights reports damage
        return None


def _tensor(path: Path, name: str) -> torch.Tensor:
    with safe_open(path, "pt") as file:
        return file.get_tensor(name)
