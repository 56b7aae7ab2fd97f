"""Rows of a table with the column ``input_ids``, which mean what they mean to ``transformers``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from monarch_titan.data.documents import IGNORED, Document, LabelledIds, ReadOptions, UnusableDocument

if TYPE_CHECKING:
    import numpy

INPUT_IDS = "input_ids"
LABELS = "labels"
MASK = "attention_mask"

NOT_OBEYED = ("assistant_masks", "completion_mask", "loss_mask", "position_ids", "seq_lengths")
"""Columns with which other trainers choose the tokens in the loss, or divide a row into documents."""


def id_columns(schema: Any, path: str, options: ReadOptions) -> list[str]:
    """Return the columns to read. Raises ConfigError."""
    from pyarrow import types

    if others := [name for name in NOT_OBEYED if name in schema.names]:
        remedy = f'have one document in a row, set its untrained "{LABELS}" to {IGNORED}, and remove that column'
        raise options.error(f'hold no "{others[0]}" beside "{INPUT_IDS}"', f"{path!r}: {remedy}")
    names = [name for name in (INPUT_IDS, LABELS, MASK) if name in schema.names]
    for name in names:
        item = getattr(kind := schema.field(name).type, "value_type", None)
        if item is None or types.is_dictionary(kind) or not (types.is_integer(item) or types.is_boolean(item)):
            remedy = f"remove that column, or name one with the text in {options.beside('text_field')}"
            raise options.error(f'hold lists of integers in "{name}"', f"{path!r} with {kind}: {remedy}")
    return names


def ids_of_row(table: Any, row: int, where: str, options: ReadOptions) -> Document:
    """Return a row of a table that has only its ``id_columns``, without its padding."""
    cells: dict[str, numpy.ndarray] = {}
    for name, column in zip(table.column_names, table.columns, strict=True):
        if (values := column[row].values) is None or values.null_count:
            return UnusableDocument(where, f'has a null in "{name}"')
        cells[name] = values.to_numpy(zero_copy_only=False).astype("int64")
    ids = cells[INPUT_IDS]
    labels = cells.get(LABELS, ids)
    if len({len(each) for each in cells.values()}) > 1 or ((labels != ids) & (labels != IGNORED)).any():
        return UnusableDocument(where, f'has a "{MASK}" of another length, or "{LABELS}" other than its ids and -100')
    if (mask := cells.get(MASK)) is not None:
        if (mask >> 1).any():
            return UnusableDocument(where, f'has other values than 0 and 1 in "{MASK}"')
        ids = ids[mask == 1]
        labels = labels[mask == 1]
    if (defect := unknown_id(ids, options, where)) is not None:
        return defect
    is_ignored = labels[1:] == IGNORED
    if is_ignored.all():
        return UnusableDocument(where, "has no token that counts in the loss", broken=False)
    return LabelledIds(where, ids[:-1], labels[1:]) if is_ignored.any() else [ids]


def unknown_id(ids: numpy.ndarray, options: ReadOptions, where: str) -> UnusableDocument | None:
    """Return the defect of ids that the embedding could not look up."""
    unsigned = ids.view("uint64")  # a negative id becomes a huge one
    if options.vocab_size is None or unsigned.max(initial=0) < options.vocab_size:
        return None
    wrong = ids[unsigned >= options.vocab_size]
    return UnusableDocument(where, f"has the id {wrong[0]}, outside the vocabulary of {options.vocab_size} tokens")
