"""Contracts with the libraries underneath. A failure here mostly means that a workaround can be deleted."""

import atexit
import functools
import importlib
import inspect
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import datasets
import pytest
import torch
import torch.distributed as dist
import torchft.manager
from packaging.version import Version
from torch.distributed.fsdp import fully_shard
from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo, ShardPlacementResult
from torch.distributed.pipelining.schedules import PipelineScheduleSingle
from torch.distributed.tensor import Shard
from torch.distributed.tensor.experimental._context_parallel._attention import _create_cp_block_mask
from torch.nn.attention.flex_attention import flex_attention
from torchft.coordination import LighthouseServer, ManagerClient, ManagerServer
from torchtitan.components.optimizer.utils import init_optim_state
from torchtitan.distributed import ParallelDims
from torchtitan.distributed.utils import get_spmd_backend, set_spmd_backend
from torchtitan.hf_datasets import DatasetConfig, text_datasets
from torchtitan.models.common.token_dispatcher import AllToAllTokenDispatcher
from torchtitan.models.llama3.config_registry import llama3_debugmodel
from torchtitan.tools.utils import get_device_info

from monarch_titan import titan, upstream
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.compat import _all_to_all
from monarch_titan.titan.v3 import compat

TORCH = Version(torch.__version__)
UNPATCHED_LOAD = datasets.IterableDataset.load_state_dict  # taken at collection, before any test builds a trainer

no_accelerator = pytest.mark.skipif(upstream.accelerator() is not None, reason="about machines without an accelerator")


@functools.cache
def python(code, **environment):
    """Return the output of code in a new interpreter."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("HYPERACTOR_")} | environment
    done = subprocess.run(
        [sys.executable, "-c", code], env=env, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


# torch


def test_streamed_dataset_reports_a_loaded_position_only_with_the_patch(monkeypatch):
    texts = [f"document {number} " * 5 for number in range(200)]
    documents = datasets.Dataset.from_dict({"text": texts})
    streamed = DatasetConfig("here", lambda _: documents.to_iterable_dataset(num_shards=4), lambda row: row["text"])
    monkeypatch.setitem(text_datasets.DATASETS, "streamed", streamed)

    def loader(state=None):
        config = text_datasets.HuggingFaceTextDataLoader.Config(dataset="streamed")
        built = config.build(dp_world_size=1, dp_rank=0, tokenizer=ByteTokenizer(), seq_len=32, local_batch_size=2)
        if state is not None:
            built.load_state_dict(state)
        return built

    def keeps_position():
        """Return whether a position survives a loader that loads and saves it without reading."""
        first = loader()
        batches = iter(first)
        for _ in range(40):
            next(batches)
        third = loader(loader(first.state_dict()).state_dict())
        return next(iter(third))[1].tolist() == next(batches)[1].tolist()

    monkeypatch.setattr(datasets.IterableDataset, "load_state_dict", UNPATCHED_LOAD)
    assert not keeps_position(), "datasets reports a loaded position now: install_loaded_positions() can be deleted."
    upstream.install_loaded_positions()
    upstream.install_loaded_positions()
    assert keeps_position()


def test_torch_lacks_set_timeout_before_2_14():
    found = getattr(dist, "set_timeout", None)
    has_it = found is not None and found.__module__.startswith("torch.")  # another test may have installed ours
    assert has_it == (TORCH.release >= (2, 14)), (
        "torch.distributed.set_timeout is there or not against expectation: correct the version in the docstring of "
        "install_cpu_device(), or delete its set_timeout where no supported torch lacks it."
    )


def test_spmd_backend_needs_dtensor_agrees_with_the_version_of_torch():
    assert compat.spmd_backend_needs_dtensor() == (TORCH.release < (2, 14))


@pytest.mark.parametrize(
    ("version", "needed"),
    [
        ("2.13.0+cpu", True),
        ("2.13.1", True),
        ("2.14.0.dev20260101", False),
        ("2.14.0a0+git1", False),
        ("2.14.0", False),
    ],
)
def test_nightly_builds_of_the_next_torch_count_as_it(monkeypatch, version, needed):
    monkeypatch.setattr(torch, "__version__", version)
    assert compat.spmd_backend_needs_dtensor() is needed


def test_flex_attention_does_not_train_on_a_cpu():
    x = torch.ones(1, 1, 16, 16, requires_grad=True)
    try:
        flex_attention(x, x, x)
    except NotImplementedError:
        return
    pytest.fail("FlexAttention has a backward pass on CPU now: titan/v3/cpu.py needs no SdpaAttention.")


def test_gloo_rejects_pre_multiplied_sums():
    store = dist.HashStore()
    group = dist.ProcessGroupGloo(store, 0, 1, timedelta(seconds=10))
    options = dist.AllreduceOptions()
    options.reduceOp = dist._make_nccl_premul_sum(0.5)
    try:
        group.allreduce([torch.ones(1)], options).wait()
    except RuntimeError as error:
        assert "PREMUL_SUM" in str(error) or "ReduceOp" in str(error)
        return
    pytest.fail("gloo takes PREMUL_SUM now: use_sum_reductions() in titan/v3/cpu.py can be deleted.")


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


class TwoMicrobatches(PipelineScheduleSingle):
    """A schedule that only notes what it is to run."""

    def _step_microbatches(self, *given, **options):
        self.given = (*given, options)


def schedule():
    stage = SimpleNamespace(num_stages=2, is_last=False, has_backward=True, clear_runtime_states=lambda: None)
    return TwoMicrobatches(stage, 2, loss_fn=lambda: None)


def test_schedules_take_microbatches_since_2_14():
    takes = "arg_mbs" in inspect.signature(PipelineScheduleSingle.step).parameters
    assert takes == (TORCH.release >= (2, 14)), (
        "torch's pipeline schedules take microbatches or not against expectation: correct the version in the docstring "
        "of take_microbatches(), or delete it where no supported torch lacks them."
    )


@pytest.mark.parametrize("method", ["step", "eval"])
def test_schedule_runs_the_microbatches_that_it_is_given(method):
    given = schedule()
    compat.take_microbatches(given)
    args, kwargs, targets, losses = [("a",), ("b",)], [{"k": 1}, {"k": 2}], ["s", "t"], []
    for _ in range(2):  # a second step is like the first
        getattr(given, method)(arg_mbs=args, kwarg_mbs=kwargs, target_mbs=targets, losses=losses)
        assert given.given[:4] == (args, kwargs, targets, losses)
    getattr(given, method)(arg_mbs=None, kwarg_mbs=kwargs, target_mbs=None, losses=None)  # a stage in the middle
    assert given.given[1:4] == (kwargs, None, None)
    assert given.given[0] in (None, [(), ()])


def test_context_parallel_masks_come_in_blocks():
    mesh, block = SimpleNamespace(size=lambda: 2), upstream.CONTEXT_PARALLEL_BLOCK
    sized = "BLOCK_SIZE" in inspect.signature(_create_cp_block_mask).parameters  # from torch 2.16 on
    for length, fits in ((2 * block, True), (3 * block, False)):
        arguments = [lambda b, h, q, kv: q >= kv, 1, 1, length, length, *([(block, block)] if sized else [])]
        try:
            _create_cp_block_mask(*arguments, mesh)
        except (NotImplementedError, ValueError):
            assert not fits, "context parallelism knows larger blocks: correct upstream.CONTEXT_PARALLEL_BLOCK."
        except AttributeError:  # where the mesh would be asked for its rank, after the check
            assert fits, "context parallelism divides any sequence now: upstream.CONTEXT_PARALLEL_BLOCK can go."


def test_fsdp_lets_only_modules_of_one_group_choose_how_they_communicate():
    class Layer(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.dense, self.experts = torch.nn.Linear(3, 5), torch.nn.Parameter(torch.ones(6, 3, 3))

        def forward(self, x):
            return self.dense(x @ self.experts.sum(0))

    asked = []

    class Gather:
        def allocate(self, size, *, dtype, device):
            return torch.zeros(*size, dtype=dtype, device=device)

        def __call__(self, output_tensor, input_tensor, group, async_op=False):
            inside = input_tensor.untyped_storage().data_ptr() == output_tensor.untyped_storage().data_ptr()
            asked.append((output_tensor.numel(), input_tensor.numel(), group.size(), async_op, inside))

    with compat.fake_world(1, 4, "partial_dtensor"):
        mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("outer", "inner"))
        inner = ShardPlacementResult(Shard(0), FSDPMeshInfo(mesh=mesh["inner"], shard_mesh_dim=0))
        layer = fully_shard(
            Layer(), mesh=mesh, shard_placement_fn=lambda parameter: inner if parameter.ndim == 3 else Shard(0)
        )
        dense, experts = sorted(upstream.FsdpGroup.of(layer), key=lambda group: len(group.parameters()), reverse=True)
        try:
            layer.set_custom_all_gather(Gather())
            pytest.fail("FSDP takes communication for several groups now: FsdpGroup.set_... can be replaced.")
        except ValueError as error:
            assert "multiple param groups" in str(error)
        assert [(name, parameter.ndim) for _, name, parameter in dense.parameters()] == [("weight", 2), ("bias", 1)]
        assert experts.parameters() == [(layer, "experts", layer.experts)]
        assert (dense.shard_numels(), experts.shard_numels()) == ([9, 3], [27])  # 5 rows on 2 ranks are 3 and 3
        assert (dense.ranks, experts.ranks) == (2, 2) and not dense.transforms
        for group in (dense, experts):
            group.set_all_gather(Gather())
        layer(torch.ones(2, 3))
    assert asked == [(24, 12, 2, False, True), (54, 27, 2, False, True)]


# TorchTitan


@pytest.mark.parametrize("schedule", ["1F1B", "GPipe", "Interleaved1F1B", "LoopedBFS", "InterleavedZeroBubble",
                                      "ZBVZeroBubble", "DualPipeV"])  # fmt: skip
def test_pipelines_of_all_schedules_can_be_checked_on_paper(schedule):
    config = llama3_debugmodel()
    config.parallelism.pipeline_parallel_schedule, config.parallelism.pipeline_parallel_degree = schedule, 2
    compat.check_pipeline(config, ParallelDims.from_config(config.parallelism, 2))
    config.model_spec.model.layers = config.model_spec.model.layers[:1]
    config.parallelism.pipeline_parallel_degree = 4
    with pytest.raises(ValueError, match="cannot be greater than effective layers"):
        compat.check_pipeline(config, ParallelDims.from_config(config.parallelism, 4))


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


@no_accelerator
def test_the_fake_backend_still_shards_on_a_missing_gpu(monkeypatch):
    from torchtitan.distributed import parallel_dims, utils

    monkeypatch.setattr(parallel_dims, "device_type", get_device_info()[0])  # as without install_cpu_device()
    utils.init_fake_mode(4)
    try:
        device = ParallelDims(1, 4, 1, 1, 1, 1, 4).build_mesh().device_type
    finally:
        dist.destroy_process_group()
    assert device == "cuda", "TorchTitan's fake backend needs no GPU now: fake_world() need not replace its device."


def test_a_fake_world_is_on_the_cpu_and_gone_afterwards():
    from torchtitan.distributed import ParallelDims, parallel_dims

    device = parallel_dims.device_type
    with compat.fake_world(3, 4, "partial_dtensor"):
        dims = ParallelDims(1, 4, 1, 1, 1, 1, 4, "partial_dtensor")
        assert (dims.build_mesh().device_type, dims.get_mesh("fsdp").get_local_rank()) == ("cpu", 3)
    assert parallel_dims.device_type == device and not dist.is_initialized()


@pytest.mark.slow
@no_accelerator
def test_install_cpu_device_reaches_the_modules_imported_later():
    expected = "cpu cpu CPU 2 True active_bytes.all.peak True True"
    assert python(INSTALL, LOCAL_WORLD_SIZE="2").splitlines()[-1] == expected


def test_init_optim_state_counts_a_step():
    optimizer = torch.optim.Adam([torch.nn.Parameter(torch.ones(1))])
    init_optim_state(optimizer)
    assert [int(entry["step"]) for entry in optimizer.state.values()] == [1], (
        "init_optim_state counts no step any more: the comment on it in training/state/healing.py can go."
    )


def test_init_optim_state_does_nothing_where_there_is_a_gradient():
    parameter = torch.nn.Parameter(torch.ones(1))
    parameter.grad = torch.ones(1)
    optimizer = torch.optim.Adam([parameter])
    init_optim_state(optimizer)
    assert not optimizer.state, "init_optim_state no longer minds gradients: healing need not clear them."


@pytest.fixture
def alone():
    """A process group of this process, and its mesh."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    backend = get_spmd_backend()
    set_spmd_backend("partial_dtensor")  # the other one keeps meshes in a place of its own
    yield dist.init_device_mesh("cpu", (1,), mesh_dim_names=("ep",))
    set_spmd_backend(backend)
    dist.destroy_process_group()


def test_token_dispatchers_exchange_rows_in_a_method_of_their_own(alone):
    asked = []

    def exchange(rows, group, output_sizes, input_sizes):
        asked.append((tuple(rows.shape), group.size(), output_sizes, input_sizes))
        return rows * 2

    plain, dispatcher = (AllToAllTokenDispatcher.Config(num_experts=2, top_k=2).build() for _ in range(2))
    compat.dispatch_with(dispatcher, exchange)
    given = torch.randn(5, 4), torch.rand(5, 2), torch.tensor([[0, 1]] * 5), torch.tensor([5, 5])
    for each in (plain, dispatcher):
        each.wire_meshes(ep_mesh=alone)
    (rows, counts, _), (doubled, same, _) = plain.dispatch(*given), dispatcher.dispatch(*given)
    assert asked == [((10, 4), 1, [10], [10])]
    assert torch.equal(doubled, 2 * rows) and torch.equal(counts, same)


def test_rows_come_back_from_an_all_to_all(alone):
    rows = torch.arange(6, dtype=torch.uint8).view(3, 2)
    assert torch.equal(upstream.all_to_all_rows(rows, [3], [3], dist.group.WORLD), rows)


def test_selective_checkpointing_keeps_the_rows_of_an_all_to_all():
    from torchtitan.distributed.activation_checkpoint import SelectiveAC

    kept = SelectiveAC.Config().build(dump_folder="").get_save_ops()
    assert torch.ops._c10d_functional.all_to_all_single.default in kept


def test_backward_is_seen():
    seen = []

    class Look(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            seen.append(upstream.in_backward())
            return x.clone()

        @staticmethod
        def backward(ctx, grad):
            seen.append(upstream.in_backward())
            return grad

    Look.apply(torch.ones(1, requires_grad=True)).backward()
    assert seen == [False, True]


# Monarch

# Environment variable -> the name under which monarch.config knows it, if it does.
KNOBS = {
    "HYPERACTOR_MESH_SUPERVISION_POLL_FREQUENCY": None,
    "HYPERACTOR_MESH_GET_PROC_STATE_MAX_IDLE": "get_proc_state_max_idle",
    "HYPERACTOR_MESH_GET_ACTOR_STATE_MAX_IDLE": "get_actor_state_max_idle",
    "HYPERACTOR_PROCESS_EXIT_TIMEOUT": "process_exit_timeout",
    "HYPERACTOR_MESH_ORPHAN_TIMEOUT": "mesh_orphan_timeout",
    "HYPERACTOR_MESH_SUPERVISION_WATCHDOG_TIMEOUT": "supervision_watchdog_timeout",
}

MONARCH_CONFIG = """
import json, os
from monarch_titan import upstream
from monarch_titan.titan.v3 import compat
upstream.set_monarch_environment()
from monarch.config import get_global_config
before = get_global_config()
os.environ.update({name: "77s" for name in upstream.MONARCH_ENVIRONMENT})
assert get_global_config() == before, "not read at import"
print(json.dumps({name: str(value) for name, value in before.items()}))
"""


def seconds(duration):
    return int(duration[:-1]) * {"s": 1, "m": 60, "h": 3600}[duration[-1]]


def test_monarch_reads_its_supervision_knobs_from_the_environment_at_import():
    config = json.loads(python(MONARCH_CONFIG))
    for name, value in upstream.MONARCH_ENVIRONMENT.items():
        if KNOBS[name] is not None:
            assert seconds(config[KNOBS[name]]) == seconds(value)
    assert not [name for name in config if "poll_freq" in name], (
        "monarch.config.configure() can set all knobs now: set_monarch_environment() can be deleted in favour of it."
    )


def test_knobs_that_the_user_has_set_are_kept():
    config = json.loads(python(MONARCH_CONFIG, **dict.fromkeys(KNOBS, "4s")))
    assert [config[name] for name in KNOBS.values() if name is not None] == ["4s"] * 5


def test_environment_is_left_alone_once_monarch_is_imported(monkeypatch):
    monkeypatch.setitem(sys.modules, "monarch", SimpleNamespace())
    for name in upstream.MONARCH_ENVIRONMENT:
        monkeypatch.delenv(name, raising=False)
    upstream.set_monarch_environment()
    assert not set(upstream.MONARCH_ENVIRONMENT) & set(os.environ)


def test_monarch_asks_seldom_where_a_fork_server_knows(monkeypatch):
    monkeypatch.delitem(sys.modules, "monarch", raising=False)
    monkeypatch.setattr(os, "environ", environment := {})
    upstream.set_monarch_environment(forks=True)
    assert environment == upstream.MONARCH_ENVIRONMENT | {
        upstream.MONARCH_POLL: f"{upstream.RUN_POLL_SECONDS}s",
        "RUST_LOG": "error",
        "PYTORCH_NVML_BASED_CUDA_CHECK": "1",
        "XDG_RUNTIME_DIR": upstream.socket_folder(),
    }


def test_processes_of_a_busy_machine_have_time_to_start():
    code = MONARCH_CONFIG.replace("set_monarch_environment()", "set_monarch_environment(here=True)")
    names = ("host_spawn_ready_timeout", "mesh_proc_spawn_max_idle", "actor_spawn_max_idle")
    assert [json.loads(python(code))[name] for name in names] == ["5m"] * 3
    assert [json.loads(python(MONARCH_CONFIG))[name] for name in names] == ["30s"] * 3, "for hosts that may be gone"


@pytest.fixture(params=["local", "cluster"])
def run_environment(request, monkeypatch):
    """Monarch's variables in the controller of a run."""
    cluster = request.param == "cluster"
    monkeypatch.delitem(sys.modules, "monarch", raising=False)
    monkeypatch.setattr(os, "environ", upstream.monarch_cluster_timeouts(cut=780, save=3600) if cluster else {})
    upstream.set_monarch_environment(forks=True, here=not cluster)
    return os.environ


def test_actor_is_asked_several_times_before_it_takes_itself_for_an_orphan(run_environment):
    """With the same interval for both, one answer that is a little late ends a sound replica."""
    limits = [seconds(run_environment[name]) for name in (upstream.ORPHAN_TIMEOUT, upstream.WATCHDOG_TIMEOUT)]
    idle = 2 * seconds(run_environment["HYPERACTOR_MESH_GET_PROC_STATE_MAX_IDLE"])
    assert min(limits) > 3 * (seconds(run_environment[upstream.MONARCH_POLL]) + idle)


def test_actor_outlasts_a_cut_that_begins_just_before_a_poll():
    timeouts = upstream.monarch_cluster_timeouts(cut=10**5, save=10**6)
    for name in (upstream.ORPHAN_TIMEOUT, upstream.WATCHDOG_TIMEOUT):
        assert seconds(timeouts[name]) > upstream.RUN_POLL_SECONDS + 10**5 + 10**6


def test_week_of_polling_leaks_little(run_environment):
    polls, replicas, bytes_each = 7 * 86_400 / seconds(run_environment[upstream.MONARCH_POLL]), 8, 10_000
    assert polls * replicas * bytes_each < 50e6


def test_sockets_have_a_folder_of_their_own_with_a_short_name(monkeypatch, tmp_path):
    long = tmp_path / ("x" * 100)
    long.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(long))
    monkeypatch.setattr(atexit, "register", lambda *_, **__: None)
    folder = Path(upstream.socket_folder.__wrapped__())
    assert len(str(folder)) < 70 and folder.stat().st_mode & 0o777 == 0o700
    folder.rmdir()
    assert not list(long.iterdir())


@pytest.mark.filterwarnings("ignore:monarch.bootstrap_main is deprecated")
def test_monarch_has_no_public_bootstrap_main():
    private = importlib.import_module("monarch._src.actor.bootstrap_main")
    assert callable(private.invoke_main)
    with pytest.warns(DeprecationWarning, match="please use from monarch._src"):
        # Public by its name, deprecated in favour of the private one.
        importlib.reload(importlib.import_module("monarch.bootstrap_main"))
    public = [name for name in dir(importlib.import_module("monarch.actor")) if "bootstrap_main" in name]
    assert not public, f"Monarch has a public {public}: use it in monarch_bootstrap_main()."


def report(status, rank=1):
    """As Monarch 0.7 writes it, shortened."""
    return (
        f"The actor <root>.<trainers.TrainerActor trainer{{'gpus': {rank}/2}}> and all its descendants have failed:\n"
        f"  {status}"
    )


def test_torch_2_13_has_what_torchtitan_calls_after_the_first_step_on_accelerators_too(monkeypatch):
    monkeypatch.delattr(torch.distributed, "set_timeout", raising=False)
    monkeypatch.setattr(upstream, "accelerator", lambda: "cuda")
    titan.install_cpu_device()
    assert callable(torch.distributed.set_timeout)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (report("the process this actor was running on failed: Killed(sig=9)"), (1, -signal.SIGKILL)),
        (report("the process this actor was running on failed: Killed(sig=11)", 0), (0, -signal.SIGSEGV)),
        (report("the process this actor was running on failed: Killed(sig=11, core)"), (1, -signal.SIGSEGV)),
        (
            report("the process this actor was running on exited with non-zero code 137"),
            (1, 137),
        ),
        (
            report("the process this actor was running on failed: Stopped(exit=4)"),
            (1, 4),
        ),
        (
            report("the process this actor was running on failed: Stopped(exit_code=3)", 12),
            (12, 3),
        ),
        (
            report("the actor <root>.<...> has status:\n      stopped: process exited cleanly"),
            (1, 0),
        ),
        (
            report(
                "timeout waiting for message from proc mesh agent while querying for "
                "trainer. The process likely crashed"
            ),
            (1, None),
        ),
        ("Traceback (most recent call last):\nValueError: no such corpus", (None, None)),
        ("", (None, None)),
    ],
)
def test_read_process_report(text, expected):
    assert upstream.read_process_report(text) == expected


# TorchFT


SECONDS = timedelta(seconds=10)


def replica(lighthouse, name):
    """A replica's server."""
    return ManagerServer(
        replica_id=name,
        lighthouse_addr=lighthouse.address(),
        hostname="localhost",
        bind="[::]:0",
        store_addr="localhost:1",
        world_size=1,
        heartbeat_interval=timedelta(milliseconds=100),
        connect_timeout=SECONDS,
        quorum_retries=0,
    )


def ask(client):
    """The next quorum."""
    request = {"group_rank": 0, "step": 0, "checkpoint_metadata": "", "shrink_only": False}
    return client._quorum(**request, timeout=SECONDS, commit_failures=0, init_sync=False)


def first_quorum(wrap):
    """Result of the first quorum that a newly started lighthouse gives to a replica."""
    lighthouse = LighthouseServer(bind="[::]:0", min_replicas=1, join_timeout_ms=100, quorum_tick_ms=10)
    server = replica(lighthouse, "replica_0")
    manager = SimpleNamespace(_client=ManagerClient(server.address(), connect_timeout=SECONDS))
    wrap(manager)
    try:
        return ask(manager._client)
    finally:
        server.shutdown()
        lighthouse.shutdown()


def test_a_quorum_waits_for_others_from_the_moment_that_the_first_asked():
    """Contract of tests/simulation/quorum.py. When this fails, Monarch.join_timeout_ms need not exceed a window."""
    lighthouse = LighthouseServer(bind="[::]:0", min_replicas=2, join_timeout_ms=2000, quorum_tick_ms=10)
    servers = [replica(lighthouse, name) for name in ("healed", "quick", "slower")]
    healed, quick, _ = (ManagerClient(server.address(), connect_timeout=SECONDS) for server in servers)
    try:
        with ThreadPoolExecutor() as pool:
            waits = pool.submit(ask, healed)
            time.sleep(2.2)
            assert not waits.done()
            began = time.monotonic()
            assert set(ask(quick).replica_ids) == {"healed", "quick"}
            assert time.monotonic() - began < 1.5, "the slower one had no time to ask"
    finally:
        for server in (*servers, lighthouse):
            server.shutdown()


def test_torchfts_own_variables_do_not_reach_the_trainers(monkeypatch):
    for name in upstream.TORCHFT_ENVIRONMENT:
        assert f'"{name}"' in inspect.getsource(torchft.manager), "one that TorchFT does not read can go"
        monkeypatch.setenv(name, "29512")
    upstream.set_monarch_environment()
    assert not [name for name in upstream.TORCHFT_ENVIRONMENT if name in os.environ]


def test_torchft_imports_what_opentelemetry_has_taken_away():
    # Without this import, pyproject.toml needs no upper limit for opentelemetry-sdk.
    assert "LoggingHandler" in inspect.getsource(importlib.import_module("torchft.otel"))


def test_a_restarted_lighthouse_gives_the_same_quorum_id_again():
    ids = [first_quorum(lambda manager: None).quorum_id for _ in range(2)]
    assert ids[0] == ids[1], (
        "Lighthouses give unique quorum ids now: the ids need no shift in QuorumClient, "
        "and trainers need not hear of a lighthouse's restart."
    )


def test_quorum_client_tells_the_quorums_of_two_lighthouses_apart():
    clients, formed = [], []

    def wrap(attempt):
        return lambda manager: clients.append(upstream.QuorumClient(manager, lambda: attempt, formed.append))

    results = [first_quorum(wrap(attempt)) for attempt in (0, 1)]
    assert clients[1].quorum_id - clients[0].quorum_id == upstream.QuorumClient.IDS_PER_LIGHTHOUSE
    assert [client.group_id for client in clients] == [result.quorum_id for result in results]
    assert clients[0].group_id != clients[1].group_id
    assert formed == [["replica_0"]] * 2
    # The rest of the answer is as TorchFT gave it, with nothing missing that its manager reads.
    plain = first_quorum(lambda manager: None)
    for name in ("replica_rank", "replica_world_size", "max_step", "max_world_size", "max_replica_rank", "heal"):
        assert getattr(results[1], name) == getattr(plain, name)
    assert {name for name in dir(plain) if not name.startswith("_")} == set(vars(results[0]))


def test_quorum_client_asks_for_the_attempt_after_the_answer():
    attempt = 0

    def quorum(**request):
        nonlocal attempt
        attempt = 2  # restarted while we waited
        return SimpleNamespace(
            quorum_id=7, heal=True, replica_ids=["attempt_0_replica_1:f00", "attempt_2_replica_0:ba5"]
        )

    manager = SimpleNamespace(_client=SimpleNamespace(_quorum=quorum, should_commit=lambda: "vote"))
    formed = []
    client = upstream.QuorumClient(manager, lambda: attempt, formed.extend)
    assert manager._client is client
    assert client._quorum(step=0).quorum_id == client.group_id and client.quorum_id == 2_000_007
    assert client.heal
    assert formed == ["attempt_0_replica_1", "attempt_2_replica_0"]
    assert client.should_commit() == "vote"


def test_quorums_with_one_id_and_different_members_get_different_groups():
    """The old lighthouse's last answer is read after its successor's announcement, and both count from 1."""
    answers = [SimpleNamespace(quorum_id=1, heal=False, replica_ids=members) for members in (["a"], ["a", "b"])]
    client = upstream.QuorumClient(SimpleNamespace(_client=SimpleNamespace(_quorum=answers.pop)), lambda: 6, print)
    assert client._quorum().quorum_id != client._quorum().quorum_id


def test_owner_is_what_a_configuration_builds():
    from torchtitan.components.tokenizer import BaseTokenizer

    from monarch_titan.titan.byte_tokenizer import ByteTokenizer

    assert compat.owner(ByteTokenizer.Config) is ByteTokenizer
    assert isinstance(ByteTokenizer.Config().build(), BaseTokenizer)
    assert not hasattr(ByteTokenizer.Config, "owner"), "TorchTitan has a public name for it now: delete compat.owner()."


def test_dataloader_worker_installs_its_signal_handlers_through_the_module():
    """Contract of upstream.after_worker_signal_handlers."""
    import torch.utils.data._utils.worker as torch_worker
    import torchdata.stateful_dataloader.worker as torchdata_worker

    for module in (torch_worker, torchdata_worker):
        assert "signal_handling._set_worker_signal_handlers()" in inspect.getsource(module._worker_loop)
