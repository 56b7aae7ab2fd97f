"""Counts with their nouns, for messages."""


def plural(count: int, noun: str) -> str:
    """Return a text such as ``1 file`` or ``2,048 batches``."""
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}{'es' if noun.endswith('ch') else 's'}"
