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
from monarch_titan.config.recipes.composition import available, compose
from monarch_titan.config.writer import to_toml
from monarch_titan.estimate.plan import PlanAssumptions, plan
from monarch_titan.estimate.throughput import COPY_EFFICIENCY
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

pytestmark = [pytest.mark.slow, pytest.mark.not_in_ci]

LLAMA, DEEPSEEK = RUNS = "llama3_8b_diloco", "deepseek_v3_671b_float8_1024"


def planned(recipe, *options, **assumed):
    return plan(load(recipe, *options), gpu=None, hosts=None, assumed=PlanAssumptions(**assumed))


# The recipes


def test_large_run_has_8_replicas_of_128_gpus_and_the_options_of_the_small_one():
    large, small = compose(DEEPSEEK), compose("deepseek_v3_671b_float8", {"replicas": "8x16x8"})
    assert large | {"dump_folder": ""} == small | {"dump_folder": ""}
    assert (load(DEEPSEEK).monarch.num_replicas, load(DEEPSEEK).monarch.ranks_per_replica) == (8, 128)


@pytest.mark.parametrize("name", [recipe.name for recipe in available() if recipe.name != "smollm2_135m"])
def test_recipes_pass_the_checks(name):
    """``test_published.py`` checks ``smollm2_135m`` without a download."""
    check(load(name), files=False)


def test_no_recipe_for_gpus_profiles():
    configs = {recipe.name: find(recipe.name).plain() for recipe in available()}
    for_gpus = [name for name, options in configs.items() if options["monarch"].get("target_gpu")]
    assert LLAMA in for_gpus
    assert [name for name in for_gpus if option(load(name), "profiler.enable_profiling")] == []


@pytest.mark.parametrize("recipe", [*RUNS, "deepseek_v3_16b_float8", "llama3_405b"])
def test_recipes_compile_where_torchtitans_figures_do(recipe):
    assert installed.titan_options(load(recipe)).compiled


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


@pytest.mark.parametrize("override", ["dump_folder=1.10", "dump_folder=2026", "hf_assets_path=null"])
def test_copy_takes_every_override_as_the_recipe_does(tmp_path, override):
    assert main(["recipes", "copy", LLAMA, str(file := tmp_path / "a.toml"), override]) == 0
    assert to_toml(load(file)) == to_toml(load(LLAMA, override))


def test_copy_keeps_the_reasons_and_shows_what_to_edit(tmp_path):
    main(["recipes", "copy", DEEPSEEK, str(file := tmp_path / "a.toml"), "activation_checkpoint.mode=selective"])
    text = file.read_text()
    assert "would gather four times as much.\nexpert_parallel_degree = 8\n" in text
    assert "# the same command resumes from the newest one\nenable = true\n" in text
    assert "[monarch]\n# 8 replicas of 16 hosts" in text and '# Hosts from SLURM.\nscheduler = "slurm"' in text
    assert "Selective checkpointing would keep" not in text, "that was the reason for another value"
    first = re.findall(r"^(\w+) = (\S+) # edit first: ", text, re.M)
    assert first[2:7] == [
        ("steps", "10000"),
        ("local_batch_size", "4"),
        ("seq_len", "4096"),
        ("lr", "0.00022"),
        ("dataset", '"c4"'),
    ]


@pytest.mark.parametrize("image", ["rocm", "cuda"])
def test_images_have_the_extra_that_the_recipes_need(image):
    extras = re.search(r"'\.\[(.*)\]'", (ROOT / f"docs/{image}.Dockerfile").read_text())[1].split(",")
    known = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    packages = {re.match(r"\w+", each)[0] for extra in extras for each in known[extra]}
    assert installed.titan_options(load(DEEPSEEK)).quantized and "torchao" in packages and "triton" not in packages


def test_make_does_not_install_a_torch_for_nvidia_on_an_amd_machine(tmp_path):
    command = ["make", "check-gpu", f"PYTHON={sys.executable}", f"VENV_GPU={tmp_path}/venv", "AMD_DRIVER=/dev/null"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 2 and "TORCH_INDEX=" in done.stderr and not (tmp_path / "venv").exists()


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


@pytest.mark.parametrize("recipe", RUNS)
def test_defaults_keep_98_percent_of_a_lone_replicas_speed(recipe):
    job = planned(recipe)
    assert 0.98 <= job.efficiency < 0.999
    free = {name for name, share in job.shares.items() if not share}
    assert free - {"reading"} == ({"copies"} if recipe == DEEPSEEK else set()), "its usual host has no room for them"
    assert job.exchange.backend == "nccl" and job.copying > 5


def test_gloo_costs_more_and_the_start_says_so():
    option = "fault_tolerance.process_group=gloo"
    gloo, nccl = planned(LLAMA, option), planned(LLAMA)
    assert gloo.waiting > 5 * nccl.waiting and gloo.efficiency < 0.95
    (note,) = (each for each in load_given(find(LLAMA, [option])).notes if "gloo" in each)
    assert float(re.search(r"sends 6.03 GB .* about ([\d.]+) s in every 20 steps", note)[1]) == pytest.approx(
        gloo.waiting - nccl.waiting, rel=0.1
    )
    assert not any("gloo" in each for each in load_given(find(LLAMA)).notes)


def synchronous(*options, **assumed):
    """Return a plan, and the seconds of its sum on the link."""
    job = planned(LLAMA, "fault_tolerance.semi_sync_method=none", *options, **assumed)
    return job, job.exchange.transfer_seconds(0.9 * job.network, job.assumed.rates)


def test_backward_pass_hides_most_of_a_short_sum():
    job, transfer = synchronous(network=10e9)
    assert 0.1 * transfer < job.waiting < 0.35 * transfer
    assert len([numel for numel in job.estimate.worst.buckets if numel]) == 34, "the blocks, the head, the embedding"


@pytest.mark.parametrize(
    ("options", "least", "most"),
    [
        ([], 0.5, 0.75),
        (["training.local_batch_size=1", "training.global_batch_size=32"], 0.5 / 4, 0.75 / 4),
        (["parallelism.pipeline_parallel_degree=2", "training.local_batch_size=8"], -0.01, 0.05),
        (["training.enable_cpu_offload=true"], -1e-6, 1e-6),
    ],
    ids=["plain", "accumulation", "pipeline", "offloading"],
)
def test_share_of_a_step_that_hides_a_long_sum(options, least, most):
    job, transfer = synchronous(*options, network=0.1e9)
    on_gpu = job.exchange.traffic / (COPY_EFFICIENCY * job.gpu.bandwidth)
    assert least < (transfer + on_gpu - job.waiting) / job.step < most


def test_each_gpu_gathers_its_experts_through_its_own_card():
    """237 GB per step at 45 GB/s."""
    assert planned(DEEPSEEK, "monarch.target_gpu=H200").sensitivities["network"] > 0.05


def test_large_run_has_the_speed_of_the_manual_and_no_gain_from_float8():
    speed = planned(DEEPSEEK).speed
    assert f"about {round(speed, -1):,.0f} tokens/s" in (ROOT / "recipes" / "README.md").read_text()
    assert speed < 1.01 * planned(DEEPSEEK, "float8=off").speed


@pytest.mark.parametrize(("options", "rough"), [([], True), (["--gpu", "H200"], False), (["--speed", "9000"], False)])
def test_plan_calls_its_figure_for_experts_on_amd_rough(capsys, other_layouts, options, rough):
    assert main(["plan", "deepseek_v3_16b_float8", *options]) == 0
    assert ("A rough figure" in capsys.readouterr().out) == rough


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


def test_plan_refuses_the_rates_of_another_gpu(tmp_path, capsys):
    findings = [{"subject": "GPU 0", "figures": {"name": "NVIDIA H200", "memory": 140 * 2**30}}]
    (report := tmp_path / "a.json").write_text(json.dumps({"rates": {"products": 600e12}, "findings": findings}))
    assert main(["plan", LLAMA, "--rates", str(report)]) == 2
    assert "MI325X, got one of the H200; to plan for that, add --gpu H200." in capsys.readouterr().err
    assert main(["plan", LLAMA, "--rates", str(report), "--gpu", "h200"]) == 0


BAD_RATES = [{}, {"disk": 0}, {"disk": "1"}, {"foo": 1}, {"products": 1e-320}, {"disk": 10**400}]


@pytest.mark.parametrize("content", [None, "", "[]", "{}", *(json.dumps({"rates": rates}) for rates in BAD_RATES)])
def test_report_without_rates_is_one_line(tmp_path, capsys, content):
    if content is not None:
        (tmp_path / "report.json").write_text(content)
    assert main(["plan", LLAMA, "--rates", str(tmp_path / "report.json")]) == 2
    (line,) = [line for line in capsys.readouterr().err.splitlines() if " is untested " not in line]  # test-newest
    assert line.startswith("monarch-titan: error: --rates must be a report of monarch-titan check")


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
