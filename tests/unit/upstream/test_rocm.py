"""The table of ROCm's faults. ``tests/gpu/nccl`` runs with each of them."""

import sys

import pytest
import torch

from monarch_titan import upstream
from tests.simulators import instinct
from tests.support import ROOT


@pytest.mark.parametrize(
    ("rocm", "hip", "faults"),
    [
        (None, None, []),
        (None, "7.2.53211-abc", ["no revoke", "blocking connect"]),
        ("7.14.0", "7.14.60850", ["blocking connect"]),
        ("10.0.0", "7.15.26333", ["blocking connect"]),
        ("10.1.0a20260902", "7.16.0", []),
    ],
)
def test_faults_follow_the_version_of_rocm_and_not_that_of_hip(monkeypatch, rocm, hip, faults):
    monkeypatch.setattr(torch.version, "rocm", rocm)
    monkeypatch.setattr(torch.version, "hip", hip)
    assert list(upstream.rocm_faults()) == faults


def test_version_is_read_without_importing_torch(monkeypatch, tmp_path):
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch" / "__init__.py").write_text("raise RuntimeError")
    (tmp_path / "torch" / "version.py").write_text("hip: str = '7.15.1'\nrocm: str = '10.0.0'")
    with monkeypatch.context() as patch:
        patch.syspath_prepend(tmp_path)
        patch.delitem(sys.modules, "torch")
        patch.delitem(sys.modules, "torch.version")
        assert upstream.rocm_version() == "10.0.0"


@pytest.mark.parametrize("fault", upstream.ROCM_FAULTS.values(), ids=upstream.ROCM_FAULTS)
def test_manual_has_each_fault(fault: upstream.RocmFault):
    page = (ROOT / "docs/reference/gpus.md").read_text().replace("`", "")
    major, minor = fault.fixed_in
    assert f"| [{major}.{minor}]({fault.source}) | {fault.effect} | {fault.workaround} |" in page


def test_recipes_are_tested_with_the_version_of_the_image():
    assert f":rocm{instinct.IMAGE}_" in (ROOT / "docs" / "rocm.Dockerfile").read_text()
