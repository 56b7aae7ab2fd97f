"""The software environment of GPUs: variables by model, visible devices and container images."""

import os
import re
from unittest.mock import patch

import pytest
from packaging.specifiers import SpecifierSet

from monarch_titan.cli.main import main
from monarch_titan.float8 import compiled
from monarch_titan.gpu_check.check import rocm_findings, variable_findings
from monarch_titan.installation import versions
from monarch_titan.launch import gpu_variables
from monarch_titan.launch.gpu_variables import CUDA, HIP, ROCR, VARIABLES, set_gpu_environment
from monarch_titan.launch.local import VisibleDevices
from tests.support import ROOT
from tests.support.interpreter import python

ALLOCATOR = ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF")


@pytest.fixture
def properties(tmp_path, monkeypatch):
    """The sysfs file of a GPU, after one that cannot be read, as in a container. The environment is restored."""
    monkeypatch.setattr(compiled, "TOPOLOGY", tmp_path)
    monkeypatch.setattr(gpu_variables, "NVIDIA_DRIVER", tmp_path / "nvidia")
    (tmp_path / "0" / "properties").mkdir(parents=True)
    (tmp_path / "1").mkdir()
    with patch.dict(os.environ):
        for name in (CUDA, HIP, ROCR, *ALLOCATOR, *(variable.name for variable in VARIABLES)):
            os.environ.pop(name, None)
        yield tmp_path / "1" / "properties"


@pytest.mark.parametrize(
    ("version", "values"), [(0, [None, None]), (90010, [None, None]), (90402, [None, "1"]), (90500, ["0", "1"])]
)
def test_commands_set_the_variables_of_the_architecture(properties, version, values):
    properties.write_text(f"gfx_target_version {version}\n")
    assert main(["recipes"]) == 0
    assert [os.environ.get(name) for name in ("RCCL_WARP_SPEED_AUTO", "HSA_NO_SCRATCH_RECLAIM")] == values


@pytest.mark.parametrize(
    ("version", "nvidia", "expandable"),
    [(0, False, False), (0, True, True), (120001, False, False), (100306, True, True)],
    ids=["CPU", "NVIDIA", "Radeon", "NVIDIA beside a processor's own GPU"],
)
def test_gpus_get_the_allocator_of_torchtitans_script(properties, version, nvidia, expandable):
    properties.write_text(f"gfx_target_version {version}\n")
    if nvidia:
        gpu_variables.NVIDIA_DRIVER.mkdir()
    assert main(["recipes"]) == 0
    values = [os.environ.get(name) for name in ("PYTORCH_ALLOC_CONF", "NCCL_GRAPH_REGISTER")]
    assert values == (["expandable_segments:True", "0"] if expandable else [None, None])


@pytest.mark.parametrize(("rocm", "statuses"), [("7.2.0", ["NOTE"] * 2), ("10.0.0", ["NOTE"]), ("10.1", ["ok"])])
def test_no_rocm_gets_expandable_segments_and_check_lists_its_faults(properties, monkeypatch, rocm, statuses):
    properties.write_text("gfx_target_version 90402\n")
    monkeypatch.setattr("torch.version.rocm", rocm)
    set_gpu_environment()
    assert not os.environ.keys() & ALLOCATOR
    assert [finding.line().split()[1] for finding in rocm_findings()] == statuses


@pytest.mark.slow
def test_triton_and_inductor_read_the_repairs_of_an_mi325x(properties):
    properties.write_text("gfx_target_version 90402\n")
    set_gpu_environment()
    values = "triton.knobs.amd.use_buffer_ops, inductor.emulate_precision_casts, torch.compiler.config.cache_key_tag"
    printed = python(f"import torch._inductor.config as inductor, torch.compiler.config, triton; print({values})")
    assert printed.split() == ["False", "True", "+AMDGCN_USE_BUFFER_OPS=0"]


@pytest.mark.parametrize("name", ALLOCATOR)
@pytest.mark.parametrize("value", ["max_split_size_mb:64", ""])
def test_allocator_of_the_user_stays_under_any_name(properties, name, value):
    gpu_variables.NVIDIA_DRIVER.mkdir()
    os.environ[name] = value
    set_gpu_environment()
    assert {each: os.environ[each] for each in ALLOCATOR if each in os.environ} == {name: value}
    assert next(variable_findings()).message.startswith(f"{name}={value} (your value; ")


def test_value_of_the_user_stays_and_check_shows_it(properties):
    properties.write_text("gfx_target_version 90500\n")
    os.environ["RCCL_WARP_SPEED_AUTO"] = "1"
    set_gpu_environment()
    shown = [finding.message.partition(":")[0] for finding in variable_findings()]
    assert shown[1:3] == ["RCCL_WARP_SPEED_AUTO=1 (your value; the default is 0)", "HSA_NO_SCRATCH_RECLAIM=1"]


@pytest.mark.parametrize(
    ("rocm", "cuda", "expected"),
    [(True, "4,5", (HIP, ("0", "1"))), (True, "1", (CUDA, ("1",))), (False, "4,5", (CUDA, ("4", "5")))],
)
def test_rocm_applies_the_schedulers_list_of_gpus_once(properties, monkeypatch, rocm, cuda, expected):
    monkeypatch.setattr("torch.version.rocm", "10.0.0" if rocm else None)
    os.environ.update({ROCR: "4,5", CUDA: cuda})
    set_gpu_environment()
    assert VisibleDevices.visible(os.environ, 2, rocm=rocm) == VisibleDevices(*expected)


def test_page_lists_every_variable():
    page = (ROOT / "docs/reference/gpus.md").read_text()
    for each in VARIABLES:
        assert f"({', '.join(each.architectures)}) | `{each.name}={each.value}` | {each.reason} |" in page


@pytest.mark.parametrize("platform", ["cuda", "rocm"])
def test_image_pins_a_tested_torch_and_checks_for_rdma(platform):
    text = (ROOT / "docs" / f"{platform}.Dockerfile").read_text()
    (version,) = re.findall(r"torch(?:==|_release_)([\d.]+)", text)
    assert version in SpecifierSet(str(next(each.range for each in versions.packages() if each.name == "torch")))
    assert "CDLL('libibverbs.so.1')" in text
