"""The dataset behind the ``LocalTextDataLoader`` of each version of TorchTitan, and its record in checkpoints."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from monarch_titan.data.indexed_corpus import IndexedCorpus
from monarch_titan.data.packing import Tokenizer
from monarch_titan.data.sources import open_sources, require_sources
from monarch_titan.data.text_dataset import LocalTextDataset
from monarch_titan.data.text_files import Corpus
from monarch_titan.errors import ConfigError

FINGERPRINTS, DOCUMENTS = "data_fingerprints", "documents"
"""Keys recorded with a checkpoint's options: one fingerprint per source or, in older checkpoints, a document count."""

logger = logging.getLogger(__name__)


def open_texts(
    config: Any, tokenizer: Tokenizer, seq_len: int, dp_rank: int, dp_world_size: int, *, infinite: bool
) -> LocalTextDataset:
    """Return one rank's share of the files in a dataloader's configuration. Raises ConfigError."""
    if config.dataset != "local_text":
        raise ConfigError(f"dataloader.dataset must be 'local_text' for local files, got {config.dataset!r}.")
    corpora, readers = _open(config, tokenizer), dp_world_size * max(1, config.num_workers)
    for corpus in corpora:
        if isinstance(corpus, Corpus) and corpus.files[0].format == "tokens":
            corpus.open(corpus.files[0]).check()  # the controller has checked only the model's vocabulary
        if dp_rank == 0 and (documents := corpus.count(readers)) < readers:
            logger.warning(
                f"{corpus.options.option} holds {documents} documents for {dp_world_size} ranks with "
                f"{config.num_workers} workers: each tokenizes all of them and takes its share of the samples."
            )
    return LocalTextDataset(
        corpora,
        tokenizer,
        seq_len=seq_len,
        weights=[source.weight for source in config.sources],
        shard=dp_rank,
        num_shards=dp_world_size,
        infinite=infinite,
        workers=config.num_workers,
    )


def _open(config: Any, tokenizer: Any = None) -> list[Corpus | IndexedCorpus]:
    size = tokenizer.get_vocab_size() if hasattr(tokenizer, "get_vocab_size") else None
    eos_id = getattr(tokenizer, "eos_id", None)
    first, *others = open_sources(config.dataset_path, config.encoding, config.sources, vocab_size=size, eos_id=eos_id)
    return [IndexedCorpus(first.path, first.options.encoding) if config.indexed else first, *others]


def data_record(texts: LocalTextDataset) -> dict[str, Any]:
    """Return the entry that identifies the data among a checkpoint's options."""
    return {FINGERPRINTS: [corpus.fingerprint for corpus in texts.corpora]}


def continue_data(previous: Mapping[str, Any], config: Any) -> None:
    """Give a dataloader's configuration the document order of a checkpoint. Raises ConfigError if the data changed.

    The order is chosen for the whole run, because shards that have no saved position must be split the same way.

    Args:
        previous: the options that the checkpoint was written with.
    """
    saved = previous.get(FINGERPRINTS, [previous.get(DOCUMENTS)])
    config.indexed = not isinstance(saved[0], str)
    require_sources(len(saved), max(1, len(config.sources)))
    if config.indexed and not config.sources and config.dataset_path == previous.get("dataloader.dataset_path"):
        return  # counting takes a pass over the data, and the trainers do it anyway
    for corpus, fingerprint in zip(_open(config), saved, strict=False):
        if fingerprint is not None:
            corpus.require_same(fingerprint)
