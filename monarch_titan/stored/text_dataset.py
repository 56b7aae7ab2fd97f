"""The dataset ``local_text``, for positions that an earlier release has saved under torchrun."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from monarch_titan.data.files import fingerprint
from monarch_titan.data.reading.indexed_corpus import IndexedCorpus
from monarch_titan.data.reading.text_dataset import LocalTextDataset
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.stored.data_files import indexed_files, released_files


class UpgradingTextDataset(LocalTextDataset):
    """Selects the files of a source by its position, because torchrun has no controller that writes a manifest."""

    def corpus_of_position(self, corpus: Corpus | IndexedCorpus, position: Mapping[str, Any]) -> Corpus | IndexedCorpus:
        if isinstance(corpus, IndexedCorpus):
            return corpus
        if "documents" in position:
            return IndexedCorpus(corpus.path, corpus.options.encoding, indexed_files(corpus.path))
        if corpus.is_listed or position.get("files") == corpus.fingerprint:
            return corpus
        files = released_files(corpus.path, corpus.options.dtype)
        return corpus.with_files(files) if position.get("files") == fingerprint(files) else corpus
