"""Fixtures of the tests of the adapter to TorchTitan 0.3."""

import pytest
import torch.distributed as dist
from torchtitan.distributed.utils import get_spmd_backend, set_spmd_backend


@pytest.fixture
def expert_mesh(one_rank):
    """The mesh of expert parallelism over one rank."""
    backend = get_spmd_backend()
    set_spmd_backend("partial_dtensor")  # the other one keeps meshes in a place of its own
    yield dist.init_device_mesh("cpu", (1,), mesh_dim_names=("ep",))
    set_spmd_backend(backend)
