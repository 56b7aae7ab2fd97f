"""What the recipes at full size need on GPUs, as far as it shows without one."""

import json
import re
import subprocess
import sys
import tomllib
from types import SimpleNamespace

import pytest
import torch

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.step_files import PACKAGE_VERSION, write_options
from monarch_titan.cli.main import main
from monarch_titan.config.checks import check
from monarch_titan.config.loader import find, load, load_given
from monarch_titan.config.recipes.composition import available
from monarch_titan.config.writer import to_toml
from monarch_titan.estimate.plan import PlanAssumptions, plan
from monarch_titan.gpu_check import devices
from monarch_titan.plugin import prepare
from monarch_titan.resume.checks import changed_options, upgrade_notes
from monarch_titan.titan import installed
from monarch_titan.titan.checks.checkpoint_checks import recorded
from tests.support import ROOT
from tests.support.checkpoints import previous, seal
from tests.support.comparisons.float8_numbers import converted, scaled_grouped_mm
from tests.support.titan import by_release, experts_of, option

GRAPHS_OFF = "training.disable_cuda_graphs"

pytestmark = pytest.mark.slow

LLAMA, DEEPSEEK = RUNS = "llama3_8b_diloco", "deepseek_v3_671b_float8_1024"


def planned(recipe, *options, **assumed):
    return plan(load(recipe, *options), gpu=None, hosts=None, assumed=PlanAssumptions(**assumed))


# The recipes


@pytest.mark.parametrize("name", [recipe.name for recipe in available() if recipe.name != "smollm2_135m"])
def test_recipes_pass_the_checks(name):
    """``test_published_settings.py`` checks ``smollm2_135m`` without a download."""
    check(load(name), files=False)


def test_resumed_run_takes_the_values_of_todays_recipe_and_names_them(tmp_path):
    job = "deepseek_v3_16b_float8_mi325x", f"dump_folder={tmp_path}"
    before = load(*job, "compile.enable=false", "fault_tolerance.outer_state=auto")
    step = seal(tmp_path / "replica_0/checkpoint/step-20")
    write_options(step, recorded(before) | {PACKAGE_VERSION: "0.6.0"})
    (step / "config.toml").write_text(to_toml(before))
    config = load(*job)
    assert installed.titan_options(config).compiled
    (line,) = upgrade_notes(previous(config), to_toml(config))
    assert 'fault_tolerance.outer_state = "gpu" (was "auto")' in line and "compile" in line
    assert changed_options(previous(config), to_toml(config)) == []


@pytest.mark.parametrize("recipe", [*RUNS, "llama3_debug", "gpt_oss_20b_diloco"])
def test_copy_of_a_recipe_is_the_same_run(tmp_path, recipe):
    assert main(["recipes", "copy", recipe, str(file := tmp_path / "my run.toml"), "training.steps=77"]) == 0
    assert to_toml(load(file)) == to_toml(load(recipe, "training.steps=77"))
    assert f"monarch-titan train '{file}'" in file.read_text()


@pytest.mark.parametrize("image", ["rocm", "cuda"])
def test_images_have_the_extra_that_the_recipes_need(image):
    extras = re.search(r"'\.\[(.*)\]'", (ROOT / f"docs/{image}.Dockerfile").read_text())[1].split(",")
    known = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    packages = {re.match(r"\w+", each)[0] for extra in extras for each in known[extra]}
    assert installed.titan_options(load(DEEPSEEK)).quantized and "torchao" in packages and "triton" not in packages


# The hosts


def test_hosts_of_float8_experts_need_torchao_and_the_kernel(monkeypatch):
    needs = {name: prepare.host_requirements(load(name), SimpleNamespace(first_files=[])) for name in RUNS}
    assert [("torchao" in each["versions"], each["kernels"]) for each in needs.values()] == [
        (False, []),
        (True, ["float8_experts", "float8_comm"]),
    ]
    monkeypatch.setattr(devices, "select", lambda _: torch.device("cpu"))
    monkeypatch.setattr(torch.cpu, "get_device_properties", lambda _: None, raising=False)
    assert "_scaled_grouped_mm" in devices.experts_fault(0), "this torch has no such kernel"
    monkeypatch.setattr(torch, "_scaled_grouped_mm", scaled_grouped_mm)
    assert devices.experts_fault(0) == ""


@pytest.mark.parametrize(
    ("inherited", "used"), [(None, "/run/inductor"), ("/tmp/torchinductor_ann", "/run/inductor"), ("/nvme", "/nvme")]
)
def test_compile_caches_are_in_the_given_folder_unless_the_user_has_chosen(inherited, used):
    environment = {"TORCHINDUCTOR_CACHE_DIR": inherited} if inherited else {}
    upstream.place_compile_caches(environment, "/run")
    assert (environment["TORCHINDUCTOR_CACHE_DIR"], environment["TRITON_CACHE_DIR"]) == (used, "/run/triton")


IMPORTS = """
import sys, types, torch
asked = []
def properties(device=None):
    asked.append(device)
    return types.SimpleNamespace(major=9, minor=4, gcnArchName="gfx942:xnack-", name="MI325X")
def current():
    asked.append("current")
    return 0
torch.cuda.is_available = torch.accelerator.is_available = lambda: True
torch.accelerator.current_accelerator, torch.cuda.device_count = lambda *_, **__: torch.device("cuda"), lambda: 1
torch.cuda.get_device_properties, torch.cuda.current_device = properties, current
torch.version.hip, torch.version.cuda = ("7.2.0", None) if sys.argv[1] == "gfx942" else (None, "13.0")

from monarch_titan import upstream
from monarch_titan.float8 import compiled
compiled.architecture = lambda: sys.argv[1]
import monarch_titan.host.preload
assert asked == [] and "torchao" in sys.modules and torch.cuda.get_device_properties is properties, asked

from torchao.float8.config import e4m3_dtype
assert e4m3_dtype == (torch.float8_e4m3fnuz if torch.version.hip else torch.float8_e4m3fn)
from torch._dynamo.device_interface import CudaInterface
assert CudaInterface.Worker.get_device_properties(0).gcnArchName == "gfx942:xnack-", "what was kept asks the driver now"

from tests.support.comparisons.float8_numbers import converted
from tests.support.titan import experts_of
experts_of(converted("float8=on").layers[1]).build()
from torchao.prototype.moe_training.kernels import jagged_float8_scales
assert "K" not in jagged_float8_scales._triton_fp8_per_group_colwise_scales_dual_kernel.keys
"""


@pytest.mark.parametrize("architecture", ["gfx942", "sm_90"])
@pytest.mark.not_in_ci
def test_imports_leave_the_driver_alone_and_experts_are_not_tuned_for_each_number_of_tokens(architecture):
    """The GPU is a mock."""
    subprocess.run([sys.executable, "-c", IMPORTS, architecture], cwd=ROOT, check=True, timeout=300)


@pytest.mark.parametrize("recipe", ["deepseek_v3_debug_float8", "gpt_oss_debug"])
def test_float8_experts_have_plain_parameters(recipe):
    model = converted("torchtitan.converters.float8_grouped_experts.enable=true", recipe=recipe)
    experts = experts_of(model.layers[1]).build()
    assert {type(each.data) for each in experts.parameters()} == {torch.Tensor}
    assert "Float8" in type(experts).__name__


@pytest.mark.parametrize("replicas", [True, False])
def test_cuda_graphs_are_off_with_replicas_unless_they_are_asked_for(monkeypatch, replicas):
    monkeypatch.setattr(upstream, "accelerator", lambda: "cuda")
    options = ["monarch.num_replicas=1", f"fault_tolerance.enable={replicas}"]
    installed.cpu().adapt_to_device(by_default := load(LLAMA, *options))
    assert option(by_default, GRAPHS_OFF) == by_release(replicas, True), "since 0.4, they are off by default"
    loaded = load_given(find(LLAMA, [*options, f"{GRAPHS_OFF}=false"]))
    installed.cpu().adapt_to_device(loaded.config)
    assert not option(loaded.config, GRAPHS_OFF)


# plan


def test_plan_takes_the_rates_of_reports_and_a_slow_disk_stops_training(tmp_path, capsys):
    def told(*options):
        assert main(["plan", LLAMA, *options]) == 0
        out = capsys.readouterr().out
        return out, float(re.search(r"([\d.]+)% of the speed", out)[1]), re.search(r"([\d,]+) tokens/s", out)[1]

    (host := tmp_path / "host.json").write_text(json.dumps({"rates": {"products": 400e12, "disk": 9e9, "new": 1}}))
    (cluster := tmp_path / "cluster.json").write_text(json.dumps({"rates": {"disk": 0.01e9}}))
    plain, measured = told(), told("--rates", str(host), "--rates", str(cluster))
    assert "all assumed" in plain[0] and "0.01 GB/s from a host to the disk; measured: disk, products" in measured[0]
    assert measured[1] < 60 and told("--rates", str(cluster), "--disk", "1")[1:] == plain[1:]
    assert int(told("--rates", str(host))[2].replace(",", "")) < 0.7 * int(plain[2].replace(",", ""))


BAD_RATES = [{}, {"disk": 0}, {"disk": "1"}, {"foo": 1}, {"products": 1e-320}, {"disk": 10**400}]


@pytest.mark.parametrize("content", [None, "", "[]", "{}", *(json.dumps({"rates": rates}) for rates in BAD_RATES)])
def test_report_without_rates_is_one_line(tmp_path, capsys, content):
    if content is not None:
        (tmp_path / "report.json").write_text(content)
    assert main(["plan", LLAMA, "--rates", str(tmp_path / "report.json")]) == 2
    (line,) = [line for line in capsys.readouterr().err.splitlines() if " is untested " not in line]  # test-newest
    assert line.startswith("monarch-titan: error: --rates must be a report of monarch-titan check")


@pytest.mark.not_in_ci
def test_hosts_share_the_transfers_of_a_checkpoint_and_each_replica_reads_it(bucket, capsys):
    job = planned(DEEPSEEK)
    assert job.transfer == pytest.approx(job.checkpoint_bytes / 128 / 0.25e9)
    assert job.loading == pytest.approx(job.checkpoint_bytes / 16 / 1e9)
    assert main(["plan", DEEPSEEK, "checkpoint.folder=s3://runs/a", "--disk", "100"]) == 0
    told = " ".join(capsys.readouterr().out.split())
    assert f"waits {job.checkpoint_bytes / 128 / 1.3e9:,.0f} s while the ranks verify" in told
    assert job.loading_bytes == pytest.approx(8 * job.checkpoint_bytes), "each of 8 replicas reads all of it"
    assert "all hosts then read 85.9 TB, at 1,331 GB/s together" in told, "1,024 ranks hash 1.3 GB/s each"
    assert f"an upload takes {job.transfer:,.0f} s" in told
    assert f"the controller needs {128 * job.transfer:,.0f} s" in told
