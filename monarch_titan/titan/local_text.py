"""The dataset behind the ``LocalTextDataLoader`` of each version of TorchTitan."""

from __future__ import annotations

import logging
from typing import Any

from monarch_titan.data.text_dataset import LocalTextDataset, Tokenizer
from monarch_titan.data.text_files import Corpus
from monarch_titan.errors import ConfigError

logger = logging.getLogger(__name__)


def open_texts(
    config: Any, tokenizer: Tokenizer, seq_len: int, dp_rank: int, dp_world_size: int, *, infinite: bool
) -> LocalTextDataset:
    """Return one rank's share of the files in a dataloader's configuration. Raises ConfigError."""
    if config.dataset != "local_text":
        raise ConfigError(f"dataloader.dataset must be 'local_text' for local files, got {config.dataset!r}.")
    corpus = Corpus(config.dataset_path, config.encoding)
    if dp_rank == 0 and len(corpus) < dp_world_size * max(1, config.num_workers):
        logger.warning(
            f"dataloader.dataset_path holds {len(corpus)} documents for {dp_world_size} ranks with "
            f"{config.num_workers} workers: each tokenizes all of them and takes its share of the samples."
        )
    return LocalTextDataset(
        corpus,
        tokenizer,
        seq_len=seq_len,
        shard=dp_rank,
        num_shards=dp_world_size,
        infinite=infinite,
        workers=config.num_workers,
    )
