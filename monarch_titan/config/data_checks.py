"""Whether the data can be read and the model has room for its tokens, before any process starts."""

from __future__ import annotations

import codecs
import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch_titan.errors import ConfigError
from monarch_titan.options.given import require
from monarch_titan.titan.v3.base_config import BYTE_TOKENIZER

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def check_data(config: MonarchTrainer.Config, *, files: bool = True) -> None:
    """Raise ConfigError for a dataset that does not fit the run or, with ``files``, cannot be read."""
    rule = "be true with several replicas, or the first whose data ends would end the training of the others"
    endless = getattr(config.dataloader, "infinite", True) or config.monarch.shards == 1
    require(endless, "dataloader.infinite", rule, False)
    loaders = {"dataloader": config.dataloader}
    if getattr(config.validator, "enable", False):
        loaders["validator.dataloader"] = config.validator.dataloader
    for option, loader in loaders.items():
        if loader.dataset == "local_text" and files:
            _check_dataset(option, loader.dataset_path, loader.encoding)


def _check_dataset(option: str, path: str | None, encoding: str) -> None:
    from monarch_titan.data.text_files import check_dataset_path

    try:
        codecs.lookup(encoding)
    except LookupError:
        require(False, f"{option}.encoding", "be an encoding that Python knows, such as cp1252", encoding)
    try:
        check_dataset_path(path, encoding)
    except ConfigError as error:
        raise ConfigError(str(error).replace("dataloader.", f"{option}.")) from error
    except OSError as error:
        value = f"{error.filename!r}: {error.strerror}"
        raise ConfigError(f"{option}.dataset_path must be readable, got {value}.") from error


def check_tokenizer(config: MonarchTrainer.Config) -> None:
    """Raise ConfigError where the tokenizer is not there, or gives ids that the model has no embedding for."""
    if (tokenizer := _tokenizer(config)) is None:
        return
    ids, room = max(tokenizer.get_vocab().values()) + 1, getattr(config.model_spec.model, "vocab_size", None)
    rule = f"be of a tokenizer with at most the {room} tokens of the model's vocabulary"
    if room is not None and ids > room:
        raise ConfigError(f"hf_assets_path must {rule}, got {config.hf_assets_path!r} with {ids}.")


def never_ends(config: MonarchTrainer.Config) -> list[str]:
    """A line where no token ends a document, from which the model would learn to end a text."""
    from monarch_titan.titan.hugging_face import around_documents

    about = Path(config.hf_assets_path or "") / "tokenizer_config.json"
    try:
        if about.is_file() and json.loads(about.read_text(encoding="utf-8")).get("eos_token"):
            return []
        tokenizer = _tokenizer(config)
    except ValueError:  # also a ConfigError; check_tokenizer tells the user
        return []
    if tokenizer is None or around_documents(tokenizer)[1] is not None:
        return []
    return [f"hf_assets_path: no token ends a document, so the model never learns to stop: give {about} an eos_token"]


def _tokenizer(config: MonarchTrainer.Config) -> Any:
    """TorchTitan's, or None for others, such as the byte tokenizer: they are given the path and read nothing."""
    from torchtitan.components.tokenizer import HuggingFaceTokenizer

    if not isinstance(config.tokenizer, HuggingFaceTokenizer.Config):
        return None
    path = config.hf_assets_path
    rule = f'be a folder that exists, for the tokenizer, or "{BYTE_TOKENIZER}", which needs none'
    require(os.path.exists(path), "hf_assets_path", rule, path)
    try:
        return config.tokenizer.build(tokenizer_path=path)
    except Exception as error:
        why = str(error).strip().splitlines()[0]
        raise ConfigError(f"hf_assets_path must hold a tokenizer, got {path!r}: {why}") from error
