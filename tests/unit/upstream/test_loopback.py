"""Contracts with the servers of torch and TorchFT, which listen on all interfaces."""

import importlib
import inspect
from datetime import timedelta
from unittest import mock

import psutil
import pytest
import torch.distributed as dist
import torchft.manager
from torchft.coordination import ManagerServer

from monarch_titan import upstream

rendezvous = importlib.import_module("torch.distributed.rendezvous")


def addresses_of_a_store():
    """Where the store listens that torch makes for a rendezvous on loopback."""
    store = rendezvous._create_c10d_store(upstream.LOOPBACK, 0, 0, 1, timedelta(seconds=10))
    listening = [each.laddr for each in psutil.Process().net_connections("tcp") if each.status == psutil.CONN_LISTEN]
    return {address.ip for address in listening if address.port == store.port}


def test_store_listens_on_all_interfaces_without_the_patch(environment, monkeypatch):
    monkeypatch.setattr(rendezvous, "TCPStore", dist.TCPStore)
    monkeypatch.setattr(torchft.manager, "ManagerServer", ManagerServer)
    assert addresses_of_a_store() <= {"::", "0.0.0.0"}, (
        "Torch binds to MASTER_ADDR now: bind_to_loopback() needs no store()."
    )
    upstream.bind_to_loopback()
    assert addresses_of_a_store() == {upstream.LOOPBACK}
    assert environment["GLOO_SOCKET_IFNAME"] == environment["NCCL_SOCKET_IFNAME"] == upstream.LOOPBACK_INTERFACE
    assert upstream.LOOPBACK in {address.address for address in psutil.net_if_addrs()[upstream.LOOPBACK_INTERFACE]}


class BoundTo(Exception):
    """Ends the constructor of a manager, with the address for its server."""


def address_of_a_manager():
    store = dist.TCPStore(upstream.LOOPBACK, 0, is_master=True, wait_for_workers=False)
    with pytest.raises(BoundTo) as bound:
        torchft.Manager(
            pg=mock.Mock(),
            load_state_dict=None,
            state_dict=None,
            min_replica_size=1,
            rank=0,
            world_size=1,
            store_addr=upstream.LOOPBACK,
            store_port=store.port,
            lighthouse_addr="unused",
            hostname=upstream.LOOPBACK,
            checkpoint_transport=mock.Mock(),
        )
    return bound.value.args[0]


def test_manager_listens_on_all_interfaces_without_the_patch(environment, monkeypatch):
    def server(*, bind, **_):
        raise BoundTo(bind)

    monkeypatch.setattr(torchft.manager, "ManagerServer", server)
    assert address_of_a_manager() == "[::]:0" and "bind" not in inspect.signature(torchft.Manager).parameters, (
        "TorchFT's manager can be bound to an address now: delete hide_manager_server()."
    )
    upstream.hide_manager_server(29512)
    assert address_of_a_manager() == f"{upstream.LOOPBACK}:29512"
