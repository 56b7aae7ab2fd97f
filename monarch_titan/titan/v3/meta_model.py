"""Build and shard a model on the meta device to find each rank's part of it.

No sharding rule is reimplemented. A fake process group lets this process act as any rank, ``build_mesh`` builds the
replica's meshes, and the model's pipelining and parallelizing functions split and shard it. Meta tensors use no memory:
one of 256 ranks of the 671B model takes half a second.

    model = MetaModel(config)
    with model.on_rank(32) as part:
        sum(parameter.to_local().numel() for module in part.modules for parameter in module.parameters())

Three features that do not affect sharding are disabled: activation checkpointing and compilation, which set global
state, and symmetric memory, which needs a GPU.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Generator, Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import torch
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torchtitan.config import TORCH_DTYPE_MAP
from torchtitan.config.override import apply_overrides
from torchtitan.distributed import ParallelDims
from torchtitan.tools.utils import set_default_dtype

from monarch_titan.errors import ConfigError
from monarch_titan.titan.v3 import compat

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


@dataclass(frozen=True, kw_only=True, slots=True)
class Part:
    """One rank's part of the model on the meta device. It is valid only inside ``MetaModel.on_rank``."""

    rank: int
    coordinates: dict[str, int]
    """The rank's index on each axis of the dense mesh, outermost first, and then on ``efsdp`` and ``ep``."""
    modules: list[Any]
    """TorchTitan's model, or its part in each pipeline stage of this rank."""
    schedule: Any
    """TorchTitan's pipeline schedule; None without pipeline parallelism."""

    def shards(self) -> list[torch.Tensor]:
        """Return this rank's shard of each parameter."""
        return [local(parameter) for module in self.modules for parameter in module.parameters()]

    def gathered_units(self) -> list[tuple[str, int]]:
        """Return the name of each FSDP unit and its number of elements while it is gathered."""
        return [(name, sum(map(gathered_numel, unit))) for module in self.modules for name, unit in fsdp_units(module)]

    def short_parameters(self) -> list[str]:
        """Return the names of parameters that have fewer rows than shards."""
        return [name for module in self.modules for name, parameter in module.named_parameters() if is_short(parameter)]


class MetaModel:
    """The unsharded model of a configuration, and its part on each rank of a replica.

    The configuration is copied. Raises ConfigError if TorchTitan rejects it.
    """

    def __init__(self, config: MonarchTrainer.Config) -> None:
        self.config = config = copy.deepcopy(config)
        self.world_size = config.monarch.ranks_per_replica
        if compat.spmd_backend_needs_dtensor():
            config.parallelism.spmd_backend = "partial_dtensor"
        config.parallelism.enable_fsdp_symm_mem = False
        self.dims = ParallelDims.from_config(config.parallelism, self.world_size)
        with _as_config_errors():
            config.model_spec.model.update_from_config(config=config)
            if config.override.imports:
                apply_overrides(config.override, config)
            with torch.device("meta"), set_default_dtype(TORCH_DTYPE_MAP[config.training.dtype]):
                self.whole: Any = config.model_spec.model.build()

    def first_ranks(self) -> list[int]:
        """Return the first rank of each group that shares pipeline stages. It holds the group's largest shards.

        DTensor and FSDP2 shard with ``torch.chunk``, which gives the larger pieces to the first ranks.
        """
        return [index * self.world_size // self.dims.pp for index in range(self.dims.pp)]

    @contextlib.contextmanager
    def on_rank(self, rank: int) -> Generator[Part]:
        """Act as ``rank`` of a replica inside the block, and yield its part of the model."""
        backend = self.config.parallelism.spmd_backend
        with compat.fake_world(rank, self.world_size, backend):
            dims = ParallelDims.from_config(self.config.parallelism, self.world_size)
            with _as_config_errors():
                dims.build_mesh()
                modules, schedule = self._split(dims)
            yield Part(rank=rank, coordinates=_coordinates(dims), modules=modules, schedule=schedule)

    def _split(self, dims: ParallelDims) -> tuple[list[Any], Any]:
        config, spec = self.config, self.config.model_spec
        arguments = {
            "parallel_dims": dims,
            "training": config.training,
            "parallelism": config.parallelism,
            "compile_config": replace(config.compile, enable=False, enable_async_tensor_parallel=False),
            "ac_config": None,
            "dump_folder": config.dump_folder,
        }
        if not dims.pp_enabled:
            return [spec.parallelize_fn(copy.deepcopy(self.whole), **arguments)], None
        schedule, modules, _, _ = spec.pipelining_fn(
            self.whole,
            **arguments,
            device=torch.device("meta"),
            model_config=spec.model,
            parallelize_fn=spec.parallelize_fn,
            loss_fn=None,
        )
        return modules, schedule


@contextlib.contextmanager
def _as_config_errors() -> Generator[None]:
    """Convert the errors with which TorchTitan rejects a configuration to ConfigError."""
    try:
        yield
    except ImportError as error:
        raise ConfigError(f"override.imports cannot be imported here: {error}.") from error
    except (AssertionError, NotImplementedError, ValueError) as error:
        raise ConfigError(f"TorchTitan rejects this model on these ranks: {error}") from error


def _coordinates(dims: ParallelDims) -> dict[str, int]:
    def index(axis: str) -> int:
        mesh = dims.get_optional_mesh(axis, include_singleton_axes=True)
        assert mesh is not None
        return mesh.get_local_rank()

    # Not every SPMD backend has an axis dp_shard, but all have the batch axis, dp_replicate * dp_shard.
    replicate, shard = divmod(index("batch"), dims.dp_shard)
    dense = {"pp": index("pp"), "dp_replicate": replicate, "dp_shard": shard, "cp": index("cp"), "tp": index("tp")}
    return dense | {"efsdp": index("efsdp"), "ep": index("ep")}


# Parameters of a part -------------------------------------------------------------------------------------------------


def local(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard of a DTensor, or a plain tensor unchanged."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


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
    units = {name: unit for name, unit in module.named_modules() if isinstance(unit, FSDPModule)}
    owner: dict[torch.nn.Parameter, str] = {}
    for name, unit in units.items():  # parents come first, so the innermost unit owns the parameter
        owner.update(dict.fromkeys(unit.parameters(), name))
    for name in units:
        if parameters := [parameter for parameter, owned_by in owner.items() if owned_by == name]:
            yield name, parameters


def is_short(parameter: torch.Tensor) -> bool:
    """Return whether a parameter has fewer rows than shards, so that some ranks hold only padding."""
    if not isinstance(parameter, DTensor):
        return False
    ranks: dict[int, int] = {}
    for axis in parameter.device_mesh.mesh_dim_names or ():
        if (dim := sharded_dim(parameter, axis)) is not None:
            ranks[dim] = ranks.get(dim, 1) * axis_size(parameter, axis)
    return any(parameter.shape[dim] < shared for dim, shared in ranks.items())
