"""Build and shard a model on the meta device to find each rank's shards of it.

No sharding rule is reimplemented. A fake process group lets this process act as any rank, ``build_mesh`` builds the
replica's meshes, and the model's pipelining and parallelizing functions split and shard it. Meta tensors use no memory:
one of 256 ranks of the 671B model takes half a second.

    model = MetaModel(config)
    with model.on_rank(32) as rank_model:
        sum(parameter.to_local().numel() for module in rank_model.modules for parameter in module.parameters())

Three features that do not affect sharding are disabled: activation checkpointing and compilation, which set global
state, and symmetric memory, which needs a GPU.
"""

from __future__ import annotations

import contextlib
import math
from abc import abstractmethod
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from monarch_titan.errors import ConfigError, message_of, options_in
from monarch_titan.titan.compat import transformers_unpatched
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.user_code.inspection import inspecting, may_work_in_trainer
from monarch_titan.titan.user_code.tree import deep_copy


@dataclass(frozen=True, kw_only=True, slots=True)
class RankModel:
    """One rank's sharded model on the meta device. It is valid only inside ``MetaModel.on_rank``."""

    rank: int
    coordinates: dict[str, int]
    """The rank's index on each axis of the dense mesh, outermost first, and then on ``efsdp`` and ``ep``."""
    modules: list[Any]
    """TorchTitan's model, or its chunk in each pipeline stage of this rank."""
    schedule: Any
    """TorchTitan's pipeline schedule; None without pipeline parallelism."""

    def shards(self) -> list[torch.Tensor]:
        """Return this rank's shard of each parameter."""
        return [local(parameter) for module in self.modules for parameter in module.parameters()]

    def padding(self) -> tuple[float, float]:
        """Return its shards' elements over those of even shards: of dense parameters, and with expert parallelism."""
        own = [0.0, 0.0]
        even = [0.0, 0.0]
        for parameter in (each for module in self.modules for each in module.parameters()):
            if isinstance(parameter, DTensor):
                mesh = parameter.device_mesh
                shards = (mesh.size(dim) for dim, each in enumerate(parameter.placements) if not each.is_replicate())
                is_expert = "ep" in (mesh.mesh_dim_names or ())
                own[is_expert] += local(parameter).numel()
                even[is_expert] += parameter.numel() / math.prod(shards)
        return own[0] / even[0] if even[0] else 1.0, own[1] / even[1] if even[1] else 1.0

    def gathered_units(self) -> list[tuple[str, int]]:
        """Return the name of each FSDP unit and its number of elements while it is gathered."""
        return [(name, sum(map(gathered_numel, unit))) for module in self.modules for name, unit in fsdp_units(module)]


class BaseMetaModel:
    """The unsharded model of a configuration, and the sharded model on each rank of a replica.

    The configuration is copied. Raises ConfigError if TorchTitan rejects it, and InspectionFailed for other errors.
    """

    dims: Any
    """The degrees of parallelism: ``pp``, ``dp_replicate``, ``dp_shard``, ``cp``, ``tp`` and ``ep``."""
    whole: Any
    """The unsharded model."""

    def __init__(self, config: TrainerConfig) -> None:
        with inspecting("the configuration cannot be copied"):
            self.config: Any = deep_copy(config)
        self.world_size = config.monarch.ranks_per_replica

    @abstractmethod
    def on_rank(self, rank: int) -> contextlib.AbstractContextManager[RankModel]:
        """Act as ``rank`` of a replica inside the block, and yield that rank's model."""

    def first_ranks(self) -> list[int]:
        """Return the first rank of each group that shares pipeline stages. It holds the group's largest shards.

        DTensor and FSDP2 shard with ``torch.chunk``, which gives the larger pieces to the first ranks.
        """
        return [index * self.world_size // self.dims.pp for index in range(self.dims.pp)]


@contextlib.contextmanager
def as_config_errors(rejection: str = "TorchTitan rejects this model on these ranks") -> Generator[None]:
    """Convert the errors with which TorchTitan rejects a configuration to ConfigError, and others to InspectionFailed.

    A project's own code may fail only here: without a GPU, real ranks, compilation or activation checkpointing.
    """
    with inspecting("trying the model outside of a trainer failed"), transformers_unpatched():
        try:
            yield
        except ConfigError:
            raise
        except (AssertionError, NotImplementedError, ValueError) as error:
            if may_work_in_trainer(error):
                raise
            message = message_of(error)
            raise ConfigError(f"{rejection}: {message}", related=options_in(message)) from error


def import_overrides(config: TrainerConfig) -> None:
    """Apply ``override.imports`` in place. Raises ConfigError if there is no such module."""
    from torchtitan.config.override import apply_overrides

    try:
        if config.override.imports:
            apply_overrides(config.override, config)
    except ImportError as error:
        if may_work_in_trainer(error):  # the module exists, and may need a GPU
            raise
        raise ConfigError(
            f"override.imports cannot be imported here: {message_of(error)}.", option="override.imports"
        ) from error


# Parameters of a rank's model -----------------------------------------------------------------------------------------


def local(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard of a DTensor, or a plain tensor itself. The result is detached and shares memory."""
    if not isinstance(tensor, DTensor):
        return tensor.detach()
    with torch.no_grad():  # detaching the DTensor itself takes many times as long
        return tensor.to_local().detach()


def gathered_numel(parameter: torch.Tensor) -> int:
    """Return a parameter's local size after FSDP's all-gather. Tensor and expert parallelism still shard it."""
    shape = list(parameter.shape)
    for axis in ("tp", "ep"):
        if (dim := sharded_dim(parameter, axis)) is not None:
            shape[dim] = -(-shape[dim] // axis_size(parameter, axis))
    return torch.Size(shape).numel()


def sharded_dim(parameter: torch.Tensor, axis: str) -> int | None:
    """Return the dimension of a parameter that is sharded along a mesh axis, or None."""
    if not isinstance(parameter, DTensor):
        return None
    placements = dict(zip(parameter.device_mesh.mesh_dim_names or (), parameter.placements, strict=True))
    return getattr(placements.get(axis), "dim", None)  # all sharded placements have a dim; Replicate has none


def axis_size(parameter: torch.Tensor, axis: str) -> int:
    """Return the number of ranks along an axis of the parameter's mesh."""
    assert isinstance(parameter, DTensor)
    return parameter.device_mesh[axis].size()


def fsdp_units(module: torch.nn.Module) -> Iterator[tuple[str, list[torch.nn.Parameter]]]:
    """Yield the name and parameters of each FSDP unit. A tied parameter appears once."""
    units: dict[str, Any] = {name: unit for name, unit in module.named_modules() if isinstance(unit, FSDPModule)}
    owner: dict[torch.nn.Parameter, str] = {}
    for name, unit in units.items():  # parents come first, so the innermost unit owns the parameter
        owner.update(dict.fromkeys(unit.parameters(), name))
    for name in units:
        if parameters := [parameter for parameter, owned_by in owner.items() if owned_by == name]:
            yield name, parameters
