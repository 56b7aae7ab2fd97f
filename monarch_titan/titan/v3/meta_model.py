"""The model of TorchTitan 0.3 on the meta device; see ``titan/model/model_parts.py``."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Generator
from dataclasses import replace
from typing import Any

import torch
from torchtitan.config import TORCH_DTYPE_MAP
from torchtitan.distributed import ParallelDims
from torchtitan.tools.utils import set_default_dtype

from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.model.model_parts import BaseMetaModel, RankModel, as_config_errors, import_overrides
from monarch_titan.titan.v3 import compat
from monarch_titan.titan.v3.model_to_train import model_to_train


class MetaModel(BaseMetaModel):
    """A model that is sharded by the functions of its ``ModelSpec``."""

    def __init__(self, config: TrainerConfig) -> None:
        super().__init__(config)
        config = self.config
        if compat.spmd_backend_needs_dtensor():
            config.parallelism.spmd_backend = "partial_dtensor"
        config.parallelism.enable_fsdp_symm_mem = False
        self.dims = ParallelDims.from_config(config.parallelism, self.world_size)
        with as_config_errors():
            config.model_spec.model = model_to_train(config)
            config.model_spec.model.update_from_config(config=config)
            import_overrides(config)
            with torch.device("meta"), set_default_dtype(TORCH_DTYPE_MAP[config.training.dtype]):
                self.whole = config.model_spec.model.build()

    @contextlib.contextmanager
    def on_rank(self, rank: int) -> Generator[RankModel]:
        backend = self.config.parallelism.spmd_backend
        with compat.fake_world(rank, self.world_size, backend):
            dims = ParallelDims.from_config(self.config.parallelism, self.world_size)
            with as_config_errors():
                dims.build_mesh()
                modules, schedule = self._split(dims)
            yield RankModel(rank=rank, coordinates=_coordinates(dims), modules=modules, schedule=schedule)

    def _split(self, dims: ParallelDims) -> tuple[list[Any], Any]:
        config = self.config
        spec = self.config.model_spec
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


def _coordinates(dims: ParallelDims) -> dict[str, int]:
    def index(axis: str) -> int:
        mesh = dims.get_optional_mesh(axis, include_singleton_axes=True)
        assert mesh is not None
        return mesh.get_local_rank()

    # Not every SPMD backend has an axis dp_shard, but all have the batch axis, dp_replicate * dp_shard.
    replicate, shard = divmod(index("batch"), dims.dp_shard)
    dense = {"pp": index("pp"), "dp_replicate": replicate, "dp_shard": shard, "cp": index("cp"), "tp": index("tp")}
    return dense | {"efsdp": index("efsdp"), "ep": index("ep")}
