"""The dataset behind the ``LocalTextDataLoader`` of each version of TorchTitan, and its record in checkpoints."""

from __future__ import annotations

import contextlib
import itertools
import os
import pickle
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.reader_keys import named_part, readers_in
from monarch_titan.checkpoints.folder.step_files import DATA_LAYOUT, FINGERPRINTS
from monarch_titan.data.documents import ReadOptions
from monarch_titan.data.reading.dealers import DocumentDealer
from monarch_titan.data.reading.lanes import dealer_of
from monarch_titan.data.reading.long_documents import Tokenizer
from monarch_titan.data.reading.text_dataset import LocalTextDataset
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.data.selection.manifest import ListedSource, read_manifest
from monarch_titan.data.sources import ConfiguredSource, configured, new_rules
from monarch_titan.errors import ConfigError
from monarch_titan.installation.stock import is_running
from monarch_titan.stored.indexed_corpus import IndexedCorpus
from monarch_titan.stored.numbered_documents import NumberedDocuments
from monarch_titan.stored.text_dataset import UpgradingTextDataset
from monarch_titan.titan.contract import TitanOptions
from monarch_titan.titan.hf.hugging_face import special_ids

# These keys are recorded with a checkpoint's options.
MANIFEST = "data_manifest"
"""The key of the name of the data manifest."""

DATA_RANKS = "data_ranks"
"""The key of the number of ranks that read different data, in all shards together."""

SPECIAL_INPUTS = "special_inputs"
"""The key of the special tokens that the model reads in its data."""


def sources_of(config: Any, section: str, seed: int, **options: Any) -> list[ConfiguredSource]:
    """Return the sources in a dataloader's configuration, with further ``ReadOptions``. Raises ConfigError."""
    own = {"encoding": config.encoding, "dtype": config.dtype, "field": config.text_field}
    defaults = ReadOptions(option=f"{section}.dataset_path", **own, **options)
    rules = new_rules(seed if config.shuffle and not defaults.held_out else None, len(config.sources))
    return configured(config.dataset_path, config.sources, replace(defaults, rules=rules))


class WithManifest:
    """The base of a dataloader's configuration with the fields ``_manifest`` and ``_place``, which are no options."""

    __slots__ = ()

    def place_in(self, section: str, seed: int) -> None:
        """Tell the dataloader its table and ``debug.seed``, which it needs without a manifest."""
        self._place = section, seed  # type: ignore[misc]

    @property
    def manifest(self) -> str | None:
        """The path of the data manifest, which the controller sets. Without one, each process lists the files."""
        return self._manifest

    @manifest.setter
    def manifest(self, path: str | None) -> None:
        self._manifest = path  # type: ignore[misc]


def open_texts(
    config: Any, tokenizer: Tokenizer, seq_len: int, dp_rank: int, dp_world_size: int, *, infinite: bool
) -> LocalTextDataset:
    """Return one rank's share of the files in a dataloader's configuration. Raises ConfigError."""
    if config.dataset != "local_text":
        raise ConfigError.must("dataloader.dataset", "be 'local_text' for local files", repr(config.dataset))
    opened = _open(config, tokenizer, seq_len)
    for corpus in (dealer.corpus for dealer, _ in opened if dealer is not None):
        if isinstance(corpus, Corpus) and corpus.files[0].has_tokens:
            # The controller has checked only the model's vocabulary.
            corpus.check_file(corpus.files[0], new=config.manifest is None)
    texts = UpgradingTextDataset(
        [dealer for dealer, _ in opened],
        tokenizer,
        seq_len=seq_len,
        weights=[weight for _, weight in opened],
        shard=dp_rank,
        num_shards=dp_world_size,
        infinite=infinite,
        workers=config.num_workers,
        reads_ahead=True,
    )
    texts.layout = max(listed.reshardings for listed in read_manifest(config.manifest)) if config.manifest else 0
    texts.manifest = os.path.basename(config.manifest or "")
    return texts


def _open(config: Any, tokenizer: Any, seq_len: int) -> list[tuple[DocumentDealer | None, float]]:
    """Return the documents and the weight of each source, in the order of the positions."""
    size = tokenizer.get_vocab_size() if hasattr(tokenizer, "get_vocab_size") else None
    sources = sources_of(config, *config._place, vocab_size=size, eos_id=getattr(tokenizer, "eos_id", None))
    if config.manifest is None:
        return [(_dealer(each, None, seq_len), each.weight) for each in sources]
    pairs = ((None if each.number is None else sources[each.number], each) for each in read_manifest(config.manifest))
    return [(_dealer(source, listed, seq_len), source.weight) if source else (None, 0.0) for source, listed in pairs]


def _dealer(source: ConfiguredSource, listed: ListedSource | None, seq_len: int) -> DocumentDealer | None:
    if not source.weight:
        return None
    if listed is not None and listed.indexed:
        return NumberedDocuments(IndexedCorpus(source.path, source.options.encoding, listed.files()), listed.layouts)
    corpus = Corpus.of(source.path, source.options, listed)
    if listed is not None and listed.division is None:
        return NumberedDocuments(corpus, listed.layouts)
    return dealer_of(corpus, seq_len, None if listed is None else listed.division)


def reopened(state: dict[str, Any], texts: LocalTextDataset) -> dict[str, Any]:
    """Return the dataloader state, changed to "unfinished" if files were added to the data, or no epoch is to follow.

    From a finished state, the dataloader would start all data again, also instead of reading the added files.
    monarch-titan 0.6.0 has saved such a state at the end of the data. Only a user's loop begins another epoch there.
    """
    grown = any(corpus is not None and corpus.has_grown for corpus in texts.corpora)
    return upstream.as_unfinished(state) if grown or is_running("Trainer.train") else state


def places_between(texts: LocalTextDataset, start: Mapping[str, Any], end: Mapping[str, Any]) -> list[str]:
    """Name the files and positions between two states of a rank's dataloader, for each source that was read."""

    def readers(state: Mapping[str, Any]) -> list[Any]:
        (own,) = (value for key, value in state.items() if key.startswith("dp_rank_"))
        return upstream.dataset_states(pickle.loads(own))

    return texts.places_between(readers(start), readers(end))


def tokens_by_reader(state: object) -> dict[str, list[int]]:
    """Return the tokens that each reader in a state of the dataloader has taken from each source."""
    found = {}
    for reader, pickled in (named_part(state) if isinstance(state, Mapping) else {}).items():
        if readers_in({reader: pickled}) and isinstance(pickled, bytes):
            with contextlib.suppress(KeyError):  # a user has set snapshot_every_n_steps
                workers = [each.get("sources", ()) for each in upstream.dataset_states(pickle.loads(pickled)) if each]
                sources = itertools.zip_longest(*workers, fillvalue={})
                found[reader] = [sum(each.get("tokens", 0) for each in source) for source in sources]
    return found


def data_record(texts: LocalTextDataset) -> dict[str, Any]:
    """Return the entries that identify the data among a checkpoint's options."""
    fingerprints = ["" if corpus is None else corpus.fingerprint for corpus in texts.corpora]
    record = {FINGERPRINTS: fingerprints, DATA_RANKS: texts.num_shards, DATA_LAYOUT: texts.layout}
    return record | ({MANIFEST: texts.manifest} if texts.manifest else {})


def input_record(options: TitanOptions, loader: Any, tokenizer: Any) -> dict[str, list[int]]:
    """Return the entry of a checkpoint's options with the special tokens at the start of the data, if known."""
    texts = getattr(loader, "texts", None)
    corpora = list(filter(None, texts.corpora)) if isinstance(texts, LocalTextDataset) else []
    earlier = options.config.torchtitan.start.special_inputs
    if earlier is None or not (corpora or options.data.name.startswith("c4")):
        return {}
    own = [each for each in corpora if isinstance(each, Corpus)]
    if getattr(tokenizer, "has_chat_template", False) and any(each.begins_with_chats() for each in own):
        return {}  # the template decides, in training as in use
    tokens = [each for each in own if each.holds_ids()]
    special = special_ids(tokenizer)
    read = {number for each in tokens for number in each.first_inputs() & special}
    if not tokens or len(tokens) < len(corpora):
        read |= special.intersection(tokenizer.encode("a", add_bos=True, add_eos=True)[:1])
    return {SPECIAL_INPUTS: sorted({*earlier, *read})}


def data_layout(dataloader: Any) -> int:
    """Return how often a dataloader's data has been resharded. Only that of ``local_text`` can be."""
    texts = getattr(dataloader, "texts", None)
    return texts.layout if isinstance(texts, LocalTextDataset) else 0
