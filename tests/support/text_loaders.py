"""Dataloaders of local text, and their batches as lists."""

from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.text_loader import LocalTextDataLoader
from tests.support.titan import loader_arguments, rows_of, subclassed

TOKENIZER = ByteTokenizer()


def build(config, *, dp_rank=0, dp_world_size=1, seq_len=4, local_batch_size=1, snapshot_every_n_steps=1):
    """Build a dataloader as TorchTitan's trainer does. Its batches have one row per sequence on every release."""

    def in_rows(self):
        return (rows_of(batch, seq_len) for batch in LocalTextDataLoader.__iter__(self))

    sizes = loader_arguments(seq_len, local_batch_size, snapshot_every_n_steps)
    config = subclassed(config, __iter__=in_rows)
    return config.build(dp_rank=dp_rank, dp_world_size=dp_world_size, tokenizer=TOKENIZER, **sizes)


def loader(path, **options):
    """Return a dataloader, by default in order. The options are those of ``build`` and of its configuration."""
    sizes = {name: options.pop(name) for name in build.__kwdefaults__.keys() & options.keys()}
    return build(LocalTextDataLoader.Config(dataset_path=path, **{"shuffle": False} | options), **sizes)


def lists(samples):
    """Samples or batches as plain lists, which compare by value."""
    return [(inputs["input"].tolist(), inputs["positions"].tolist(), labels.tolist()) for inputs, labels in samples]
