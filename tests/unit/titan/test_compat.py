"""Contracts with TorchTitan and torch, for the workarounds in ``titan``."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from packaging.version import Version
from torch.nn.attention.flex_attention import flex_attention
from torchtitan.tools.utils import get_device_info

from monarch_titan import upstream
from monarch_titan.titan import compat
from monarch_titan.titan.compat import _all_to_all, install_cpu_device
from tests.support.interpreter import python

TORCH = Version(torch.__version__)

no_accelerator = pytest.mark.skipif(upstream.accelerator() is not None, reason="about machines without an accelerator")


def test_torch_lacks_set_timeout_before_2_14():
    found = getattr(dist, "set_timeout", None)
    has_it = found is not None and found.__module__.startswith("torch.")  # another test may have installed ours
    assert has_it == (TORCH.release >= (2, 14)), (
        "torch.distributed.set_timeout is there or not against expectation: correct the version in the docstring of "
        "install_cpu_device(), or delete its set_timeout where no supported torch lacks it."
    )


def test_flex_attention_does_not_train_on_a_cpu():
    x = torch.ones(1, 1, 16, 16, requires_grad=True)
    try:
        flex_attention(x, x, x)
    except NotImplementedError:
        return
    pytest.fail("FlexAttention has a backward pass on CPU now: the adapters' cpu.py need no attention of their own.")


def in_two_ranks(run):
    """What ``run(gloo group, rank)`` returns or raises on each of two ranks, which are threads here."""
    store = dist.HashStore()

    def rank(number):
        try:
            return run(dist.ProcessGroupGloo(store, number, 2, timedelta(seconds=10)), number)
        except RuntimeError as error:
            return error

    with ThreadPoolExecutor(2) as threads:
        return list(threads.map(rank, range(2)))


def test_gloo_exchanges_no_parts_of_unequal_size():
    def exchange(group, rank):
        sent = [torch.full((rank + 1,), float(rank)) for _ in range(2)]
        group.alltoall([torch.empty(1), torch.empty(2)], sent, dist.AllToAllOptions()).wait()

    assert all(isinstance(error, RuntimeError) for error in in_two_ranks(exchange)), (
        "gloo's alltoall takes parts of any size now: compat._all_to_all can be deleted."
    )


def test_all_to_all_exchanges_parts_of_unequal_size(monkeypatch):
    def single(output, given, output_sizes, sizes, group):
        group.alltoall_base(output, given, output_sizes, sizes).wait()

    def exchange(group, rank):
        sent = [torch.full((rank + 1, peer + 1), 10.0 * rank + peer) for peer in range(2)]
        received = [torch.empty(peer + 1, rank + 1) for peer in range(2)]
        _all_to_all(received, sent, group=group)
        return received

    monkeypatch.setattr(dist, "all_to_all_single", single)
    for rank, received in enumerate(in_two_ranks(exchange)):
        for peer, part in enumerate(received):
            assert torch.equal(part, torch.full((peer + 1, rank + 1), 10.0 * peer + rank))


@no_accelerator
def test_torchtitan_picks_no_cpu_device_by_itself():
    assert get_device_info()[0] == "cuda", (
        "TorchTitan knows the CPU now: the device half of install_cpu_device() and _CpuDevice can be deleted."
    )


INSTALL = """
from monarch_titan import upstream
from monarch_titan.titan import compat
compat.install_cpu_device(); compat.install_cpu_device()
import torch.distributed as dist, torchtitan.tools.utils as tools
from torchtitan.distributed import utils
print(tools.device_type, utils.device_type, utils.device_module.get_device_name(), utils.device_module.device_count(),
      utils.device_module.get_device_properties(0).total_memory > 0, sorted(utils.device_module.memory_stats())[0],
      utils.device_module.is_available(), callable(dist.set_timeout))
"""


@pytest.mark.slow
@no_accelerator
def test_install_cpu_device_reaches_the_modules_imported_later():
    expected = "cpu cpu CPU 2 True active_bytes.all.peak True True"
    assert python(INSTALL, LOCAL_WORLD_SIZE="2").splitlines()[-1] == expected


def test_torch_2_13_has_what_torchtitan_calls_after_the_first_step_on_accelerators_too(monkeypatch):
    monkeypatch.delattr(torch.distributed, "set_timeout", raising=False)
    monkeypatch.setattr(upstream, "accelerator", lambda: "cuda")
    install_cpu_device()
    assert callable(torch.distributed.set_timeout)


def test_owner_is_what_a_configuration_builds():
    from torchtitan.components.tokenizer import BaseTokenizer

    from monarch_titan.titan.byte_tokenizer import ByteTokenizer

    assert compat.owner(ByteTokenizer.Config) is ByteTokenizer
    assert isinstance(ByteTokenizer.Config().build(), BaseTokenizer)
    assert not hasattr(ByteTokenizer.Config, "owner"), "TorchTitan has a public name for it now: delete compat.owner()."
