"""Fixtures for the contracts with the libraries. A failure in this folder mostly means that a workaround can go."""

import os

import pytest
import torch.distributed as dist
from torchtitan.distributed.utils import get_spmd_backend, set_spmd_backend


@pytest.fixture
def alone():
    """A process group of this process, and its mesh."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    backend = get_spmd_backend()
    set_spmd_backend("partial_dtensor")  # the other one keeps meshes in a place of its own
    yield dist.init_device_mesh("cpu", (1,), mesh_dim_names=("ep",))
    set_spmd_backend(backend)
    dist.destroy_process_group()


class Variables(dict):
    """An environment that leaves out the variable which pytest sets before each phase of a test."""

    def __setitem__(self, name, value):
        if name != "PYTEST_CURRENT_TEST":
            super().__setitem__(name, value)


@pytest.fixture
def environment(monkeypatch):
    """An empty dictionary in place of this process's environment."""
    monkeypatch.setattr(os, "environ", variables := Variables())
    return variables
