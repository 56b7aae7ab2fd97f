"""The dataloader of the dataset ``local_text`` for the installed TorchTitan."""

from typing import TYPE_CHECKING

from monarch_titan.data.reading.text_dataset import LocalTextDataset
from monarch_titan.titan import installed

if not TYPE_CHECKING and installed.version() == "v3":  # the type checker needs one class
    from monarch_titan.titan.v3.text_loader import LocalTextDataLoader
else:
    from monarch_titan.titan.v4.text_loader import LocalTextDataLoader

__all__ = ["LocalTextDataLoader", "LocalTextDataset"]
