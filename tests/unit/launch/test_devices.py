"""The accelerators of a machine, each for one replica at a time. What torch finds is played."""

from __future__ import annotations

import asyncio
import importlib.util
import os

import pytest
import torch

from monarch_titan import upstream
from monarch_titan.config import checks
from monarch_titan.config.loader import find, load
from monarch_titan.control.contracts import RANKS_PER_GPU
from monarch_titan.errors import ConfigError
from monarch_titan.float8 import compiled
from monarch_titan.launch.contracts import ADDRESS
from monarch_titan.launch.local import LocalLauncher, VisibleDevices, ranks_per_gpu
from monarch_titan.options.sections import Monarch
from monarch_titan.plugin.start_check import without_starting
from tests.support import ROOT

FOUR = VisibleDevices("CUDA_VISIBLE_DEVICES", ("0", "1", "2", "3"))


@pytest.mark.parametrize(
    ("environment", "count", "rocm", "variable", "names"),
    [
        ({}, 3, False, "CUDA_VISIBLE_DEVICES", "0 1 2"),
        ({"CUDA_VISIBLE_DEVICES": "4, 5,7"}, 3, False, "CUDA_VISIBLE_DEVICES", "4 5 7"),
        ({"CUDA_VISIBLE_DEVICES": "GPU-8f,GPU-2c"}, 2, False, "CUDA_VISIBLE_DEVICES", "GPU-8f GPU-2c"),
        ({"CUDA_VISIBLE_DEVICES": "0,1,9"}, 2, False, "CUDA_VISIBLE_DEVICES", "0 1"),  # there is no tenth
        ({"CUDA_VISIBLE_DEVICES": "MIG-a,MIG-b"}, 1, False, "CUDA_VISIBLE_DEVICES", "MIG-a MIG-b"),
        ({"HIP_VISIBLE_DEVICES": "1"}, 2, False, "CUDA_VISIBLE_DEVICES", "0 1"),  # nothing to NVIDIA's
        ({}, 2, True, "HIP_VISIBLE_DEVICES", "0 1"),
        ({"CUDA_VISIBLE_DEVICES": "2,3"}, 2, True, "CUDA_VISIBLE_DEVICES", "2 3"),
        ({"CUDA_VISIBLE_DEVICES": "2,3", "HIP_VISIBLE_DEVICES": "5"}, 1, True, "HIP_VISIBLE_DEVICES", "5"),
        ({"ROCR_VISIBLE_DEVICES": "6,7"}, 2, True, "HIP_VISIBLE_DEVICES", "0 1"),  # numbered anew
    ],
)
def test_what_users_and_schedulers_have_set_is_respected(environment, count, rocm, variable, names):
    assert VisibleDevices.visible(environment, count, rocm=rocm) == VisibleDevices(variable, tuple(names.split()))


def given(hosts):
    """Variables of their processes, but for the address."""
    assert hosts.environment[ADDRESS] == "127.0.0.1"
    return {name: value for name, value in hosts.environment.items() if name != ADDRESS}


def test_replicas_and_spares_have_devices_of_their_own():
    async def lend():
        launcher = LocalLauncher(FOUR, per_replica=2)
        first, second = [await launcher.allocate(name) for name in ("replica0", "spare0")]
        assert given(first) == {"CUDA_VISIBLE_DEVICES": "0,1"}
        assert given(second) == {"CUDA_VISIBLE_DEVICES": "2,3"}
        late = asyncio.create_task(launcher.allocate("replica1"))
        await asyncio.sleep(0.01)
        assert not late.done()
        for _ in range(2):
            await first.release()
        assert given(await late) == {"CUDA_VISIBLE_DEVICES": "0,1"}

    asyncio.run(asyncio.wait_for(lend(), 5))


def test_parts_of_one_gpu_are_on_different_hosts_to_nccl():
    parts = VisibleDevices("CUDA_VISIBLE_DEVICES", ("MIG-a", "MIG-b"))
    assert parts.environment(("MIG-b",)) == {"CUDA_VISIBLE_DEVICES": "MIG-b", RANKS_PER_GPU: "1"}


@pytest.mark.parametrize(
    ("ranks", "expected"), [(3, ["0,1,2", "3,0,1", "2,3,0", "0,1,2"]), (5, ["0", "1", "2", "0"])], ids=str
)
def test_shared_devices_are_the_least_used_and_one_for_a_replica_with_more_ranks_than_there_are(ranks, expected):
    async def lend():
        launcher = LocalLauncher(FOUR, ranks, ranks_per_gpu(Monarch(num_replicas=3, procs_per_host=ranks), 4))
        hosts = [await launcher.allocate("replica") for _ in range(3)]
        await hosts[0].release()
        return [*hosts, await launcher.allocate("replica")]

    found = [given(each) for each in asyncio.run(asyncio.wait_for(lend(), 5))]
    assert [sorted(each["CUDA_VISIBLE_DEVICES"]) for each in found] == [*map(sorted, expected)]
    assert [each[RANKS_PER_GPU] for each in found] == [str(ranks)] * 4, "the fullest GPU has 3 replicas, or one"


def test_without_accelerators_there_is_room_for_all():
    async def lend():
        return [given(await LocalLauncher().allocate("replica0")) for _ in range(3)]

    assert asyncio.run(lend()) == [{}, {}, {}]


@pytest.fixture
def gpus(monkeypatch):
    """Return a function that makes torch find so many GPUs."""
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda *_: torch.device("cuda"))
    monkeypatch.setattr(torch, "get_device_module", lambda *_: torch.cuda)
    return lambda count: monkeypatch.setattr(torch.cuda, "device_count", lambda: count)


@pytest.mark.parametrize(
    ("options", "told"),
    [
        (["monarch.num_replicas=4"], None),
        (["monarch.num_replicas=2", "monarch.procs_per_host=2"], None),
        (["monarch.num_replicas=4", "monarch.procs_per_host=2", "monarch.too_few_gpus=share"], None),
        (["monarch.num_replicas=4", "monarch.procs_per_host=2"], "8 ranks (monarch.num_replicas 4, monarch.procs"),
        (["monarch.num_replicas=4", "monarch.spares=1"], "5 ranks (monarch.num_replicas 4 and monarch.spares 1,"),
    ],
)
def test_more_ranks_than_devices_are_refused_with_the_ways_out(gpus, tmp_path, options, told):
    gpus(4)
    layout = "monarch.procs_per_host=1", "monarch.too_few_gpus=refuse"
    config = load("configs/local.toml", *layout, f"dump_folder={tmp_path}", *options)
    if told is None:
        checks.check_here(config)
        return
    with pytest.raises(ConfigError, match=r"too_few_gpus=share, or train on the CPU with .*=cpu") as error:
        checks.check_here(config)
    assert f"this host has 4 GPUs for {told}" in str(error.value)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("job", "count", "is_on_cpu"),
    [
        ("configs/local.toml", 5, True),
        ("llama3_debug", 1, True),
        ("deepseek_v3_debug_float8", 3, True),
        ("llama3_debug", 6, False),
    ],
)
def test_job_for_a_cpu_trains_there_if_gpus_are_lacking_and_says_so(gpus, tmp_path, job, count, is_on_cpu):
    gpus(count)
    with without_starting(load(job, f"dump_folder={tmp_path}")) as start:
        start.check_job()
        start.check_host()
        assert (upstream.accelerator() is None) == is_on_cpu
    assert any("so the run trains on the CPU" in note for note in start.notes) == is_on_cpu
    assert upstream.accelerator() == "cuda" and "CUDA_VISIBLE_DEVICES" not in os.environ, "for a program's next run"


def test_only_the_recipes_for_a_cpu_may_move_there():
    recipes = {path.stem: find(path.stem).plain()["monarch"] for path in (ROOT / "recipes").glob("*.yaml")}
    moving = {name for name, monarch in recipes.items() if monarch.get("too_few_gpus") == "cpu"}
    assert moving == {name for name, monarch in recipes.items() if monarch["scheduler"] == "local"}
    assert Monarch().too_few_gpus == "refuse"


def test_the_gpu_is_known_without_touching_it(monkeypatch, tmp_path):
    monkeypatch.setattr(compiled, "SMI", ("sh", "-c", "echo 9.0; echo 9.0"))
    monkeypatch.setattr(compiled, "TOPOLOGY", tmp_path)
    assert compiled.architecture() == "sm_90"
    for node, version in enumerate((0, 90010)):  # the first is a CPU
        (tmp_path / str(node)).mkdir()
        (tmp_path / str(node) / "properties").write_text(
            f"simd_count 4\ngfx_target_version {version}\nvendor_id 4098\n"
        )
    assert compiled.architecture() == "gfx90a"
    (tmp_path / "1" / "properties").write_text("gfx_target_version 90402\n")
    assert compiled.architecture() == "gfx942"
    monkeypatch.setattr(compiled, "TOPOLOGY", tmp_path / "nowhere")
    monkeypatch.setattr(compiled, "SMI", ("no-such-program",))
    assert compiled.architecture() is None


def test_fp8_without_code_for_the_gpu_is_refused_before_the_run(monkeypatch, tmp_path, gpus):
    gpus(4)
    monkeypatch.setattr(compiled, "architecture", lambda: "gfx90a")
    monkeypatch.setattr(compiled, "PACKAGE", tmp_path)
    monkeypatch.setenv(compiled.CACHE, str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(importlib.util, "find_spec", lambda _: None)
    options = ["monarch.procs_per_host=2", "monarch.num_replicas=2", f"dump_folder={tmp_path}"]
    checks.check_here(load("configs/local.toml", *options))
    told = (
        r"^float8_comm\.between_replicas cannot be used here: "
        r".* compiled for gfx90a, and there is no compiler: .*\[kernels\]"
    )
    with pytest.raises(ConfigError, match=told):
        checks.check_here(load("configs/local.toml", *options, "float8_comm.between_replicas=true"))
