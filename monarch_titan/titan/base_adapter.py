"""The base class of each version's adapter, and the code that the trainers of all versions of TorchTitan share."""

from __future__ import annotations

import contextlib
import functools
import math
from abc import abstractmethod
from collections.abc import Callable
from dataclasses import replace
from operator import attrgetter
from typing import Any, ClassVar

import torch
from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.distributed import utils as dist_utils

from monarch_titan import upstream
from monarch_titan.installation.stock import users_methods
from monarch_titan.options.overlay import derive
from monarch_titan.runtime.assignments import replaced
from monarch_titan.titan import compat, moved_names
from monarch_titan.titan.configuration.registry import LOCAL_TEXT
from monarch_titan.titan.contract import BuildShard, DataloaderOptions, TitanOptions
from monarch_titan.titan.model.model_parts import local
from monarch_titan.titan.stepping import cpu
from monarch_titan.titan.stepping.optimizers import follow_schedules

TITAN_STATES = ("model", "optimizer", "lr_scheduler", "dataloader", "train_state")
"""The keys of the states that TorchTitan itself gives its checkpointer, besides ``other_tensor_states``."""


ADAPTER = "_monarch_titan"
"""The only attribute that this package adds to a trainer."""


def adapter_of(trainer: object) -> Any:
    """Return the adapter of a trainer, which is its ``training.rank_adapter.RankAdapter``."""
    return getattr(trainer, ADAPTER)


def forwarded(path: str) -> Any:
    """Return a property that reads and sets the attribute at a dotted path."""
    owner, _, name = path.rpartition(".")
    return property(attrgetter(path), lambda self, value: setattr(attrgetter(owner)(self), name, value))


class BaseAdapter:
    """The contract between ``RankAdapter`` and the adapter of each version, which is its base class.

    The adapter is a separate object, so that its attributes cannot clash with those of a user's trainer subclass. It
    exposes the trainer's components under the names of TorchTitan 0.3, and calls three methods of ``RankAdapter`` at
    the same moments in each version.

    Args:
        is_plain: whether the trainer's class was written for TorchTitan alone, so that none of its attributes is
            meant to override one of ``MonarchTrainer``.
    """

    loop_step_increment: ClassVar[int]
    """The number that TorchTitan's loop adds to the step before it calls ``train_step``."""

    config = forwarded("trainer.config")
    dataloader = forwarded("trainer.dataloader")
    gradient_accumulation_steps = forwarded("trainer.gradient_accumulation_steps")
    metrics_processor = forwarded("trainer.metrics_processor")
    logger = forwarded("metrics_processor.logger")
    tokenizer = forwarded("trainer.tokenizer")
    validator = forwarded("trainer.validator")

    options: TitanOptions
    step: int
    lr_schedulers: Any
    parallel_dims: Any
    pp_has_last_stage: bool

    loss_tokens: torch.Tensor | None = None
    """The replica's tokens that count in the loss of the step in progress, if the trainer tells them."""

    _rank_loss: torch.Tensor | None = None
    """This rank's loss in that step, divided by the replica's tokens."""

    replica_checkpointer: Callable[[Any], Any] | None = None
    """Converts a checkpointer's configuration to that of a replica. Set it to build a rank of a replica."""

    def __init__(self, trainer: Any, *, is_plain: bool) -> None:
        self.trainer = trainer
        self.is_plain = is_plain
        setattr(trainer, ADAPTER, self)

    def enclose(self, method: str, hook: Callable[..., Any]) -> None:
        """Wrap a trainer's method, including any override: a call then runs ``hook(original, *args, **kwargs)``."""
        setattr(self.trainer, method, functools.partial(hook, getattr(self.trainer, method)))

    # RankAdapter implements these. They are called in this order, and the first two only for a replica ---------------

    @abstractmethod
    def _on_process_group(self) -> None:
        """Act once the ranks have formed their process group. No model and no dataloader exist yet."""

    @abstractmethod
    def _open_data(self, build: BuildShard) -> Any:
        """Return the dataloader.

        Model and optimizers are built, so a spare can wait here. The checkpointer is not, so ``config.dump_folder``
        can still change.
        """

    @abstractmethod
    def _on_complete_gradients(self) -> None:
        """Act once the gradients of a step are complete, and neither clipped nor applied."""

    # Each version implements these -----------------------------------------------------------------------------------

    @abstractmethod
    def building(self, config: Any) -> contextlib.AbstractContextManager[None]:
        """Return the context for the trainer's constructor."""

    @abstractmethod
    def generator_names(self) -> tuple[str, ...]:
        """Return the trainer's methods that give the batches of a dataloader. The first one stands for all."""

    @abstractmethod
    def start_trackers(self) -> None:
        """Start TensorBoard and W&B, which a replica does not start with its trainer."""

    @abstractmethod
    def warm_up(self, batch: Any) -> None:
        """Compile and tune the kernels of a step, which changes no state. Call it in ``_open_data``."""

    @abstractmethod
    def use_training_timeouts(self) -> None:
        """Replace the long startup timeout of the replica's process groups."""

    @abstractmethod
    def logged_window(self, metrics: dict[str, Any]) -> tuple[int, float]:
        """Return the replica's tokens and the seconds since the last logged step. Call it once per logged step."""

    @abstractmethod
    def full_step_tokens(self) -> int:
        """Return the replica's tokens in a step with the present gradient accumulation."""

    @abstractmethod
    def step_batches(self) -> int:
        """Return the batches that a rank draws for such a step."""

    @abstractmethod
    def count_loss_tokens(self, batch: Any) -> int:
        """Return the tokens of a language model's batch that count in the loss."""

    @abstractmethod
    def without_labels(self, batch: Any) -> Any:
        """Return a copy of such a batch in which no token counts."""

    @abstractmethod
    def padded(self, batch: Any, runtime: dict[str, Any]) -> Any:
        """Pad a short batch of text to the size in ``runtime``, the arguments that its dataloader was built with."""

    # The same in all versions, unless one overrides them -------------------------------------------------------------

    def _become_replica(self) -> None:
        """Hold back the trackers and notify the subclass. A replica calls this once its process group exists."""
        self.tracked_metrics = self.config.metrics  # for start_trackers: a spare does not know its folder yet
        no_trackers = {"loggers": []} if moved_names.since(5) else {"enable_tensorboard": False, "enable_wandb": False}
        self.config.metrics = replace(self.config.metrics, **no_trackers)
        compat.skip_final_sleep()  # the controller waits for all ranks
        self._on_process_group()

    def counting_step(self) -> contextlib.AbstractContextManager[None]:
        """Return the context for a call of ``train_step``, in which ``step`` includes that step."""
        return contextlib.nullcontext()

    def begin_passes(self) -> None:
        """Note that the forward and backward passes of a step begin."""
        self._rank_loss = None

    def ignoring_idle_ranks(self) -> contextlib.AbstractContextManager[None]:
        """Return the context for a step in which a rank may have no labels, whose 0/0 would be the largest loss."""
        name = "dist_max_tensor" if moved_names.since(5) else "dist_max"
        largest = getattr(dist_utils, name)

        def largest_number(value: torch.Tensor, *arguments: Any, **keywords: Any) -> Any:
            return largest(value.nan_to_num(0.0, math.inf, -math.inf), *arguments, **keywords)

        return replaced(dist_utils, **{name: largest_number})

    def check_last_step(self, *, is_last: bool) -> None:
        """Raise FloatingPointError between two steps if one is known to have diverged."""

    def users_methods(self) -> dict[str, str]:
        """Return name -> ``Class.name`` for the user's methods of the trainer."""
        return users_methods(type(self.trainer))

    def unused_methods(self) -> dict[str, str]:
        """Return name -> successor for a plain trainer's methods for another TorchTitan that have not run."""
        return {}

    def load_methods(self) -> list[tuple[Any, str]]:
        """Return the objects and their methods with which a loop loads its checkpoint, also if checkpoints are off."""
        checkpointer = getattr(self, "checkpointer", None)
        return [(checkpointer, "load")] if hasattr(checkpointer, "load") else []

    def train_state(self) -> Any:
        """Return the object whose ``state_dict`` has the step."""
        return self.registered_states().get("train_state", self.trainer)

    def follow_schedules(self) -> None:
        """Set the learning rates from the configured schedules, which may differ from those of a loaded checkpoint."""
        if self.step:
            follow_schedules(self.lr_schedulers.schedulers)

    def reports_loss(self) -> bool:
        """Return whether this is the first rank that knows the loss. In a pipeline, only the last stage knows it."""
        dims = self.parallel_dims
        rank = torch.distributed.get_rank()
        return rank % (dims.world_size // dims.pp) == 0 and (not dims.pp_enabled or self.pp_has_last_stage)

    def throughput_counters(self) -> dict[str, Any]:
        """Return the attributes with which the metrics processor measures the speed since the last logged step."""
        names = (
            "ntokens_since_last_log",
            moved_names.attribute("observability.metrics.MetricsProcessor.time_last_log"),
        )
        return {name: value for name, value in vars(self.metrics_processor).items() if name in names}

    def loss_ignores_padding(self, data: DataloaderOptions | None) -> bool:
        """Return whether validation batches may be padded: the data is ``local_text``, or the loss is cross entropy."""
        loss = getattr(self.config.loss, "loss_fn", self.config.loss)  # a chunked loss wraps another
        return (data is not None and data.name == LOCAL_TEXT) or isinstance(loss, CrossEntropyLoss.Config)

    def loss_share(self) -> torch.Tensor | None:
        """Return this rank's share of the replica's mean loss in the step in progress, as a new tensor."""
        dims = self.parallel_dims
        if self._rank_loss is None or (dims.pp_enabled and not self.pp_has_last_stage):
            return None
        return local(self._rank_loss).float().sum() / dims.tp

    def is_replay_mismatch(self, error: BaseException) -> bool:
        """Return whether an error means that a rank has computed the same step twice with different results."""
        return False

    def is_divergence(self, error: BaseException) -> bool:
        """Return whether an error of training means that the loss, a gradient or a parameter is not finite."""
        return isinstance(error, FloatingPointError)

    def other_tensor_states(self) -> dict[str, Any]:
        """Return the objects besides model and optimizers that the optimizer step changes, by name."""
        return {}

    def registered_states(self) -> dict[str, Any]:
        """Return the ``states`` of the checkpointer, to which a user's code may add. Empty if checkpoints are off."""
        return getattr(getattr(self, "checkpointer", None), "states", {})


def loss_divisor(tokens: Any) -> Any:
    """Return the count by which a replica divides its loss. A step without labels then has the loss 0, not 0/0.

    Under torchrun, the labels of all replicas' batches would count, so that step would be an ordinary one.
    """
    return tokens.where(tokens != 0, 1) if isinstance(tokens, torch.Tensor) else tokens or 1


def sharded_loader(loader: Any, shards: int, open_data: Callable[[BuildShard], Any]) -> Any:
    """Return a dataloader's configuration whose ``build`` lets ``open_data`` choose among ``shards`` shards.

    The result is an instance of the original class, so code that looks for it by type still finds it.
    """
    base = type(loader)

    class Sharded(base):  # type: ignore[misc, valid-type]
        __slots__ = ()

        def build(self, *, dp_world_size: int, dp_rank: int, **kwargs: Any) -> Any:
            if "snapshot_every_n_steps" in kwargs:
                # Between two snapshots, a loader with worker processes reports a position that it can only reach by
                # reading all batches since the last snapshot again.
                kwargs["snapshot_every_n_steps"] = 1

            def build_shard(shard: int) -> Any:
                rank = dp_world_size * shard + dp_rank
                return base.build(self, dp_world_size=dp_world_size * shards, dp_rank=rank, **kwargs)

            return open_data(build_shard)

    return derive(loader, Sharded)


def install_collectives(model: torch.nn.Module, config: Any, **options: Any) -> None:
    """Adapt the FSDP collectives of a parallelized model to the device and to ``[float8_comm]``."""
    if upstream.accelerator() != "cuda":
        cpu.use_sum_reductions(model)
    if config.float8_comm.all_gather or config.float8_comm.reduce_scatter:
        from monarch_titan.float8 import fsdp

        fsdp.install(model, config.float8_comm, **options)


def adapt_float8_comm(options: TitanOptions, dispatch_override: Callable[[], str]) -> None:
    """Disable unused paths of ``[float8_comm]`` and replace the token dispatchers. A second call changes nothing."""
    config = options.config
    for path in options.unused_float8_paths:
        setattr(config.float8_comm, path, False)
    if config.float8_comm.expert_dispatch:
        entry = (dispatch_override(), {"element": config.float8_comm.format})
        if entry not in config.override.imports:
            config.override.imports = [*config.override.imports, entry]
