"""The dataset ``local_text``, for positions that an earlier release has saved under torchrun."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from monarch_titan.data.documents import SourceRules
from monarch_titan.data.file_ranges import fingerprint
from monarch_titan.data.reading.dealers import DocumentDealer, PieceDealer, has_pieces
from monarch_titan.data.reading.lanes import dealer_of
from monarch_titan.data.reading.text_dataset import LocalTextDataset
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.stored.data_files import indexed_files, released_files
from monarch_titan.stored.indexed_corpus import IndexedCorpus
from monarch_titan.stored.numbered_documents import NumberedDocuments


class UpgradingTextDataset(LocalTextDataset):
    """Selects the order and the files of a source by its position, because no manifest is written under torchrun."""

    def dealer_of_position(self, dealer: DocumentDealer, position: Mapping[str, Any]) -> DocumentDealer:
        if not isinstance(corpus := dealer.corpus, Corpus):
            return dealer
        if (rules := SourceRules(*position.get("rules", ()))) != corpus.options.rules:
            corpus = corpus.with_rules(rules)
        if has_pieces(position):
            is_right = isinstance(dealer, PieceDealer) and dealer.corpus is corpus
            return dealer if is_right else dealer_of(corpus, self._seq_len)
        files = _files_of_position(corpus, position)
        if files is dealer.corpus and isinstance(dealer, NumberedDocuments):
            return dealer
        return NumberedDocuments(files, dealer.layouts if isinstance(dealer, NumberedDocuments) else ())


def _files_of_position(corpus: Corpus, position: Mapping[str, Any]) -> Corpus | IndexedCorpus:
    if "documents" in position:
        return IndexedCorpus(corpus.path, corpus.options.encoding, indexed_files(corpus.path))
    if corpus.is_listed or position.get("files") == corpus.fingerprint:
        return corpus
    files = released_files(corpus.path, corpus.options.dtype)
    return corpus.with_files(files) if position.get("files") == fingerprint(files) else corpus
