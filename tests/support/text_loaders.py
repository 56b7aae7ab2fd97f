"""Dataloaders of local text, and their batches as lists."""

from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.text_loader import LocalTextDataLoader

TOKENIZER = ByteTokenizer()


def loader(path, *, dp_rank=0, dp_world_size=1, seq_len=4, local_batch_size=1, snapshot_every_n_steps=1, **options):
    """As TorchTitan's trainer builds it."""
    return LocalTextDataLoader.Config(dataset_path=path, **options).build(
        dp_rank=dp_rank,
        dp_world_size=dp_world_size,
        tokenizer=TOKENIZER,
        seq_len=seq_len,
        local_batch_size=local_batch_size,
        snapshot_every_n_steps=snapshot_every_n_steps,
    )


def lists(samples):
    """Samples or batches as plain lists, which compare by value."""
    return [(inputs["input"].tolist(), inputs["positions"].tolist(), labels.tolist()) for inputs, labels in samples]
