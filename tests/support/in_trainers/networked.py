"""A trainer that reaches the peers of its replica over the line of a namespace of its own, see ``network.py``."""

from __future__ import annotations

import os
from dataclasses import dataclass, fields
from typing import Any, TypeVar

from monarch_titan.training.trainer import MonarchTrainer
from tests.support.clusters.network import INTERFACE, address, enter

C = TypeVar("C", bound=MonarchTrainer.Config)


class NetworkedTrainer(MonarchTrainer):
    """One whose replica is alone in its namespace."""

    @dataclass(kw_only=True, slots=True)
    class Config(MonarchTrainer.Config):
        prefix: str = ""
        """That the names of the namespaces begin with."""

    def __init__(self, config: Config, *, place: Any) -> None:
        context = place.wait()
        enter(f"/run/netns/{config.prefix}{context.replica}")
        own = address(context.replica)
        os.environ.update(MASTER_ADDR=own, GLOO_SOCKET_IFNAME=INTERFACE)
        context.hostname = own
        super().__init__(config, place=place)


def trained_by(config: type[C], base: MonarchTrainer.Config) -> C:
    """The same configuration for a trainer of another kind."""
    return config(**{field.name: getattr(base, field.name) for field in fields(base)})
