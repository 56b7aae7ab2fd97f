"""Tests that run in a process with the stand-in, with a quorum of one or with the processes of ``check``."""

from __future__ import annotations

import os
import tempfile
import threading
import time
from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from monarch_titan import upstream
from monarch_titan.estimate.rates import HardwareRates
from monarch_titan.gpu_check import devices, nccl
from monarch_titan.gpu_check.host import HostCheck
from monarch_titan.launch.local import local_devices
from monarch_titan.rank.process_groups import AbortableNCCL, MemberLost, QuorumPeers, member_name

TIMEOUT, PEER = timedelta(seconds=30), member_name(1, 0)


def _connected():
    store, members = nccl.new_store(), QuorumPeers()
    members.enter([member_name(0, 0), PEER])
    group = AbortableNCCL(TIMEOUT, members)
    group.configure(f"{store.host}:{store.port}/1", "test", 0, 1)
    return group, members, store


def a_sum_that_is_over_is_not_undone_by_a_later_loss():
    group, members, _ = _connected()
    group.allreduce([torch.ones(4, device="cuda")], dist.AllreduceOptions()).wait()
    assert group.errored() is None
    members.gone(PEER)
    for thread in threading.enumerate():
        if thread.name in ("NCCL watch", "NCCL abort"):
            thread.join(10)
    assert group.errored() is None
    group.allreduce([torch.ones(4, device="cuda")], dist.AllreduceOptions()).wait()
    assert isinstance(group.errored(), MemberLost)


def a_loss_aborts_although_the_watcher_waits_for_the_driver():
    group, members, _ = _connected()
    with mock.patch.object(torch.cuda.Event, "query", lambda _: threading.Event().wait(60)):
        group.allreduce([torch.ones(4, device="cuda")], dist.AllreduceOptions()).wait()
        members.gone(PEER)
        deadline = time.monotonic() + 30
        while not group._communicator.failure:
            assert time.monotonic() < deadline
            time.sleep(0.05)
    assert isinstance(group.errored(), MemberLost)


def any_thread_may_abort_and_nothing_is_called_afterwards():
    group, _, _ = _connected()
    rows = torch.zeros(1, 16, dtype=torch.uint8, device="cuda")

    def exchange(wire):
        work, aborts = wire.all_gather(rows), [threading.Thread(target=group.abort) for _ in range(3)]
        for call in (*(thread.start for thread in aborts), *(thread.join for thread in aborts)):
            call()
        for call in (work.wait, lambda: wire.all_gather(rows)):
            with pytest.raises(RuntimeError, match="aborted"):
                call()
        ended.append(True)

    ended = []
    group.run(exchange)
    assert ended and str(group.errored()) == "aborted"


def an_error_of_the_exchange_itself_is_kept_and_aborts():
    group, _, _ = _connected()
    group.run(lambda wire: 1 / 0)
    assert str(group.errored()) == "ZeroDivisionError: division by zero"


def the_replicas_own_groups_keep_their_settings():
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "3"
    _connected()
    assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "3"
    assert "TORCH_NCCL_BLOCKING_WAIT" not in os.environ


def torch_still_needs_our_own_way_to_connect():
    """Contract: when this fails, TorchFT's group can connect on torch 2.16."""
    import torchft

    torch.cuda.set_device(1)
    store, group, rows = nccl.new_store(), torchft.ProcessGroupNCCL(TIMEOUT), torch.zeros(1, 16, device="cuda")
    with pytest.raises(RuntimeError, match="bound to device cuda:0"):
        upstream.connect_group(group, f"{store.host}:{store.port}/1", "test", 0, 1)
        group.alltoall_base(torch.empty_like(rows), rows, [], [], dist.AllToAllOptions())


def check_times_sums_and_loses_a_peer():
    with tempfile.TemporaryDirectory() as folder, HostCheck(local_devices(), Path(folder)) as host:
        host.healthy, host._exchanged_bytes = [0, 1], lambda table: 2**22
        sums, lost = host.sums("nccl", HardwareRates()), host.lost_peer(table=False)
    assert sums.subject == "NCCL" and [row.name for row in sums.rows] == ["float32", "FP8"]
    assert not lost.wrong and lost.message.startswith("NCCL all-reduces") and lost.figures["let_go"] < 5, lost


def gpu_that_multiplies_wrongly_is_found():
    devices.PRODUCT = devices.SMALL_PRODUCT = 64
    assert devices.measure(0).wrong == 0
    multiply = torch.mm

    def one_wrong_element(*factors, out):
        multiply(*factors, out=out)[0, 0] += 2
        return out

    with mock.patch.object(torch, "mm", one_wrong_element):
        assert devices.measure(0).wrong == devices.PRODUCTS


CASES = [
    gpu_that_multiplies_wrongly_is_found,
    a_sum_that_is_over_is_not_undone_by_a_later_loss,
    a_loss_aborts_although_the_watcher_waits_for_the_driver,
    any_thread_may_abort_and_nothing_is_called_afterwards,
    an_error_of_the_exchange_itself_is_kept_and_aborts,
    the_replicas_own_groups_keep_their_settings,
    *([torch_still_needs_our_own_way_to_connect] if torch.__version__ >= "2.16" else []),
    check_times_sums_and_loses_a_peer,
]
