"""The dataloader of the dataset ``local_text`` for the installed TorchTitan."""

from monarch_titan.data.reading.text_dataset import LocalTextDataset
from monarch_titan.titan import LocalTextDataLoader

__all__ = ["LocalTextDataLoader", "LocalTextDataset"]
