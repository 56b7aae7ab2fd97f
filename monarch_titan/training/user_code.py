"""What a user has overridden in a trainer's class. It is known before the trainer is built, and never changes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from monarch_titan.installation.stock import is_stock_module, users_methods
from monarch_titan.titan import bases
from monarch_titan.titan.base_adapter import BaseAdapter


@dataclass(frozen=True, kw_only=True, slots=True)
class UserCode:
    """A user's part in a trainer and in its engine."""

    classes: list[type]
    methods: dict[str, str]
    """Name -> ``Class.name`` for each method that the user has written."""
    has_inner_step: bool
    """Whether MonarchTrainer's ``train_step`` calls the user's, and not the other way round. That is so for a subclass
    of TorchTitan's trainer that we have combined with ours, for an edited copy of TorchTitan, and for a patch."""
    extends_ours: bool
    """Whether the class is written for this package."""
    has_generator: bool
    """Whether the user has written the method that draws batches from the dataloader."""
    is_stock: bool
    """Whether the trainer is exactly the code that this package is tested with. Only that gets shortcuts."""

    @classmethod
    def of(cls, adapter: BaseAdapter, config: object) -> Self:
        trainer = type(adapter.trainer)
        methods = adapter.users_methods()
        ours = trainer.__mro__.index(bases.Trainer)
        with_engine = (*trainer.__mro__, *getattr(trainer, "engine_cls", object).__mro__)
        classes = [each for each in with_engine if not is_stock_module(each.__module__)]
        return cls(
            classes=classes,
            methods=methods,
            has_inner_step=any("train_step" in users_methods(base) for base in trainer.__mro__[ours + 1 :]),
            extends_ours=not adapter.is_plain and any(each in trainer.__mro__[:ours] for each in classes),
            has_generator=not methods.keys().isdisjoint(adapter.generator_names()),
            is_stock=not (adapter.is_plain or methods or "build" in users_methods(type(config))),
        )
