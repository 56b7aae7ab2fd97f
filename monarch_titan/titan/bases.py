"""The classes of the installed TorchTitan's adapter that this package derives from."""

from monarch_titan.titan import installed

if installed.version() == "v3":
    from monarch_titan.titan.v3.trainer import Adapter, Checkpointer, Trainer
else:
    from monarch_titan.titan.v4.trainer import Adapter, Checkpointer, Trainer

__all__ = ["Adapter", "Checkpointer", "Trainer"]
