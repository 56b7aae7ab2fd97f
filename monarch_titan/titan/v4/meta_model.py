"""The model of TorchTitan 0.4 on the meta device; see ``titan/model/model_parts.py``."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Generator
from typing import Any

import torch
from torchtitan.config import TORCH_DTYPE_MAP
from torchtitan.distributed.parallelism_context import DistributedTopology, ParallelismContext
from torchtitan.tools.utils import set_default_dtype

from monarch_titan.titan import moved_names
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.model.model_parts import BaseMetaModel, RankModel, as_config_errors, import_overrides
from monarch_titan.titan.v4 import compat, models
from monarch_titan.titan.v4.model_to_train import model_to_train

AXES = {axis: axis for axis in ("pp", "dp_replicate", "dp_shard", "cp", "tp")} | {"efsdp": "edp_shard", "ep": "ep"}
"""The axes of ``RankModel.coordinates``, and TorchTitan's names for them."""


class MetaModel(BaseMetaModel):
    """A model that is sharded by its own methods."""

    def __init__(self, config: TrainerConfig) -> None:
        super().__init__(config)
        self.config.parallelism.fsdp_symm_mem_scope = None
        self.config.parallelism.save_parallelism_folder = None
        with as_config_errors():
            self.dims = self._context()
            self.config.model = model_to_train(self.config)
            import_overrides(self.config)
            self.whole = self._build()

    @contextlib.contextmanager
    def on_rank(self, rank: int) -> Generator[RankModel]:
        with compat.fake_world(rank, self.world_size):
            context = self._context()
            with as_config_errors():
                with context.activate_spmd():  # a model checks the degrees of the active mesh while it is built
                    model = self._build()
                modules, schedule = self._split(model, context)
            meshes = {name: context.get_optional_mesh(axis, include_singleton_axes=True) for name, axis in AXES.items()}
            coordinates = {name: mesh.get_local_rank() for name, mesh in meshes.items()}
            yield RankModel(rank=rank, coordinates=coordinates, modules=modules, schedule=schedule)

    def _context(self) -> Any:
        topology = DistributedTopology(self.world_size)
        return ParallelismContext.from_config(self.config.parallelism, topology, dump_folder=self.config.dump_folder)

    def _build(self) -> Any:
        dtype = TORCH_DTYPE_MAP[moved_names.read(self.config, "training.dtype")]
        with compat.uncounted_aux_losses(), torch.device("meta"), set_default_dtype(dtype):
            model = self.config.model.build()
        if moved_names.since(5):
            moved_names.imported("distributed.fsdp.maybe_store_frozen_params_in_param_dtype_")(
                model, self.config.precision
            )
        return model

    def _split(self, model: Any, context: Any) -> tuple[list[Any], Any]:
        config = self.config
        arguments = {
            "parallelism_context": context,
            "parallelism": config.parallelism,
            "activation_remat": None,
            "dump_folder": config.dump_folder,
        }
        if moved_names.since(5):
            uncompiled = dataclasses.replace(config.model.local_compile, regions=[])
            arguments |= {"precision": config.precision, "local_compile": uncompiled}
        else:
            arguments |= {"training": config.training, "local_compile_regions": []}
        if not context.pp_enabled:
            return [model.parallelize(**arguments)], None
        if not models.may_have_stages(type(model)):
            raise ValueError(f"parallelism.pipeline_parallel_degree must be 1 for this model, got {context.pp}.")
        arguments["training"] = config.training
        meta = torch.device("meta")
        schedule, modules, _, _ = model.pipeline(**arguments, device=meta, model_config=config.model, loss_fn=None)
        return modules, schedule
