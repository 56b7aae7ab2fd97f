"""The preload module of dataloader workers with the start method ``forkserver``."""

from monarch_titan import upstream
from monarch_titan.runtime import stop_signals

stop_signals.defer_to_owner()  # workers count as dead without the process that forks them
upstream.after_worker_signal_handlers(stop_signals.defer_to_owner)

import monarch_titan.titan.text_loader  # noqa: E402, F401
