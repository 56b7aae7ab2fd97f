"""Cards that libibverbs cannot open, with the real library and its providers."""

import ctypes.util
import os
import subprocess
import sys
from pathlib import Path

import pytest

from monarch_titan.gpu_check.check import rdma_findings
from monarch_titan.host import rdma_cards
from monarch_titan.host.rdma_cards import rdma_fault
from tests.simulators.rdma_cards import sysfs

WITH_DEVICE_FILES = """
touch "$1/null" && mount --bind /dev/null "$1/null" && mount --rbind "$1" /dev && {}
exec "$2" -c 'from monarch_titan.host.rdma_cards import rdma_fault; print(rdma_fault())'
"""
"""Gives a process a ``/dev`` of its own. Each card's file is ``/dev/null``, which accepts every command."""

UNSHARE = ["unshare", "--map-root-user", "--mount"]


@pytest.fixture(autouse=True)
def _host_without_cards(monkeypatch):
    if Path("/sys/class/infiniband").exists():
        pytest.skip("libibverbs would ask the kernel for this host's own cards")
    for name in ("NCCL_IB_DISABLE", "NCCL_IB_HCA", "NCCL_NET"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def fault(tmp_path):
    """Return a function from a host's cards to its fault."""
    if not Path("/etc/libibverbs.d/rxe.driver").exists() or ctypes.util.find_library("ibverbs") is None:
        pytest.skip("needs libibverbs1 and ibverbs-providers")
    if subprocess.run([*UNSHARE, "true"], check=False, timeout=60).returncode:
        pytest.skip("needs a mount namespace")

    def fault(*cards, down=(), hidden=(), setup="true"):
        (files := tmp_path / "dev" / "infiniband").mkdir(parents=True)
        for number in (number for number, card in enumerate(cards) if card not in hidden):
            (files / f"uverbs{number}").symlink_to("../null")
        command = [*UNSHARE, "sh", "-c", WITH_DEVICE_FILES.format(setup), "sh", files.parent, sys.executable]
        environment = os.environ | sysfs(tmp_path / "sys", *cards, down=down)
        return subprocess.check_output(command, env=environment, text=True, timeout=120).strip()

    return fault


def test_card_that_opens_is_no_fault(fault):
    assert fault("rxe0") == ""


def test_provider_that_refuses_the_kernel_driver(fault):
    assert fault("bnxt_re0", "bnxt_re1") == (
        "libibverbs cannot open bnxt_re0, bnxt_re1 (kernel driver bnxt_en): the provider libbnxt_re does not support "
        "the kernel ABI of 6 (supports 1 to 1). Collectives between hosts use TCP"
    )


@pytest.mark.skipif(Path("/etc/libibverbs.d/ionic.driver").exists(), reason="this libibverbs has that provider")
def test_missing_provider_beside_a_card_that_works(fault):
    assert fault("ionic_0", "rxe0") == (
        "libibverbs cannot open ionic_0 (kernel driver ionic): the provider libionic is missing, or too old for this "
        "card. Collectives between hosts have only rxe0"
    )


def test_library_without_providers(fault):
    assert "(kernel driver mlx5_core): the provider libmlx5 is missing" in fault(
        "mlx5_0", setup="mount -t tmpfs none /etc/libibverbs.d"
    )


def test_card_that_is_listed_but_does_not_open(fault):
    other_device = 'echo 1:5 > "$SYSFS_PATH/class/infiniband_verbs/uverbs0/dev"'
    assert "mlx5_0 (kernel driver mlx5_core): the provider libmlx5 fails: " in fault("mlx5_0", setup=other_device)


def test_library_that_cannot_be_loaded(fault, tmp_path, monkeypatch):
    (tmp_path / rdma_cards.LIBRARY).touch()
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))
    assert "libibverbs.so.1: file too short. Collectives between hosts use TCP" in fault("rxe0")


def test_cards_that_are_down_or_not_given_to_the_container_are_no_fault(fault):
    assert fault("bnxt_re0", "bnxt_re1", "rxe0", down=("bnxt_re0",), hidden=("bnxt_re1",)) == ""


@pytest.mark.parametrize(
    ("variables", "named"),
    [
        ({}, "mlx5_1, mlx5_10"),
        ({"NCCL_IB_DISABLE": "0", "NCCL_IB_HCA": "mlx5_1"}, "mlx5_1, mlx5_10"),
        ({"NCCL_IB_HCA": "=mlx5_1:1,other"}, "mlx5_1"),
        ({"NCCL_IB_HCA": "^=mlx5_1"}, "mlx5_10"),
        ({"NCCL_IB_HCA": "^mlx5"}, ""),
        ({"NCCL_IB_DISABLE": "1"}, ""),
        ({"NCCL_NET": "Socket"}, ""),
    ],
)
def test_container_without_any_device_file_is_named_unless_the_user_excludes_the_cards(
    tmp_path, monkeypatch, variables, named
):
    for name, value in (sysfs(tmp_path, "mlx5_1", "mlx5_10") | variables).items():
        monkeypatch.setenv(name, value)
    cause = "no device file in /dev/infiniband can be opened. Collectives between hosts use TCP"
    assert rdma_fault() == (named and f"libibverbs cannot open {named} (kernel driver mlx5_core): {cause}")
    assert [(each.subject, each.wrong) for each in rdma_findings()] == [("RDMA", True)] * bool(named)


def test_host_without_cards_starts_no_process(monkeypatch):
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: pytest.fail("started"))
    assert rdma_fault() == ""
