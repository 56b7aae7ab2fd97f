"""``monarch_titan.train``: a run for a Python program, with the terminal view and a summary."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping

from rich.console import Console

from monarch_titan import upstream
from monarch_titan.config.copies import copy_tree
from monarch_titan.config.loader import Source, load
from monarch_titan.control.events import Event
from monarch_titan.errors import ConfigError
from monarch_titan.monitor.report import print_report
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.monitor.terminal import messages, shown
from monarch_titan.plugin.run import run
from monarch_titan.titan.configuration.registry import require_trainer_config
from monarch_titan.training.trainer import MonarchTrainer, as_monarch


@upstream.quiet_libraries()
def train(
    config: MonarchTrainer.Config | Source,
    *,
    observers: Iterable[Callable[[Event], None]] = (),
    quiet: bool = False,
) -> RunSummary:
    """Train with all replicas to the end and return a summary of the run.

    Without observers, ``sys.stderr`` shows the same output as ``monarch-titan train``.

    Args:
        config: the result of ``load()`` or of a configuration function, or a file, recipe or ``DictConfig`` to load.
            It may be the ``Config`` of TorchTitan's trainer or of a subclass. It stays unchanged.
        observers: called with every event, in order, each on its own thread. An observer that raises or falls behind is
            dropped with a warning, and training continues.
        quiet: show nothing, even without observers.

    Raises:
        ConfigError: the configuration cannot be run; nothing was started.
        RunFailed: the run could not continue.
        Interrupted: a signal or a time limit stopped the run, after a final checkpoint unless it was told to stop at
            once.
    """
    if isinstance(config, str | os.PathLike | Mapping):
        config = load(config)
    if not hasattr(config, "monarch"):  # the Config of another trainer has our sections, but not our class
        config = _with_our_sections(config)
    observers = list(observers)
    if observers or quiet:
        return _train(config, observers)
    with (
        messages() as output,
        shown(
            Console(file=output, force_jupyter=False),
            lambda console, summary: print_report(console, summary, config.dump_folder),
        ) as view,
    ):
        return _train(config, [view])


def _with_our_sections(config: object) -> MonarchTrainer.Config:
    try:
        require_trainer_config(config)
    except ConfigError as error:
        rule = "be the Config of a trainer, the path of a TOML file or a recipe's name"
        raise ConfigError(f"config must {rule}, got {type(config).__qualname__}.") from error
    return as_monarch(copy_tree(config))  # its __post_init__ runs again, and may change a section


def _train(config: MonarchTrainer.Config, observers: list[Callable[[Event], None]]) -> RunSummary:
    summary = RunSummary()
    run(config, observers, summary)
    return summary
