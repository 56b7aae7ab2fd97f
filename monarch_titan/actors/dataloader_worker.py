"""What the worker processes of a trainer's dataloaders are forked with: the modules they need, and an eye on it."""

from monarch_titan import upstream

upstream.end_workers_with_their_trainer()

import monarch_titan.titan.text_loader  # noqa: E402, F401
