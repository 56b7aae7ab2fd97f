"""Contracts with TorchTitan 0.3 and its torch, for the workarounds in ``titan/v3``."""

import inspect
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from packaging.version import Version
from torch.distributed.pipelining.schedules import PipelineScheduleSingle
from torchtitan.distributed import ParallelDims
from torchtitan.models.common.token_dispatcher import AllToAllTokenDispatcher
from torchtitan.models.llama3.config_registry import llama3_debugmodel
from torchtitan.tools.utils import get_device_info

from monarch_titan import upstream
from monarch_titan.titan import installed
from monarch_titan.titan.v3 import compat

TORCH = Version(torch.__version__)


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


@pytest.mark.skipif(upstream.accelerator() is not None, reason="about machines without an accelerator")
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
    from torchtitan.distributed import parallel_dims

    device = parallel_dims.device_type
    with compat.fake_world(3, 4, "partial_dtensor"):
        dims = ParallelDims(1, 4, 1, 1, 1, 1, 4, "partial_dtensor")
        assert (dims.build_mesh().device_type, dims.get_mesh("fsdp").get_local_rank()) == ("cpu", 3)
    assert parallel_dims.device_type == device and not dist.is_initialized()


def test_token_dispatchers_exchange_rows_in_a_method_of_their_own(expert_mesh):
    asked = []

    def exchange(rows, group, output_sizes, input_sizes):
        asked.append((tuple(rows.shape), group.size(), output_sizes, input_sizes))
        return rows * 2

    plain, dispatcher = (AllToAllTokenDispatcher.Config(num_experts=2, top_k=2).build() for _ in range(2))
    compat.dispatch_with(dispatcher, exchange)
    given = torch.randn(5, 4), torch.rand(5, 2), torch.tensor([[0, 1]] * 5), torch.tensor([5, 5])
    for each in (plain, dispatcher):
        each.wire_meshes(ep_mesh=expert_mesh)
    (rows, counts, _), (doubled, same, _) = plain.dispatch(*given), dispatcher.dispatch(*given)
    assert asked == [((10, 4), 1, [10], [10])]
    assert torch.equal(doubled, 2 * rows) and torch.equal(counts, same)


def test_selective_checkpointing_keeps_the_rows_of_an_all_to_all():
    from torchtitan.distributed.activation_checkpoint import SelectiveAC

    kept = SelectiveAC.Config().build(dump_folder="").get_save_ops()
    assert torch.ops._c10d_functional.all_to_all_single.default in kept


def test_init_optim_state_counts_a_step():
    optimizer = torch.optim.Adam([torch.nn.Parameter(torch.ones(1))])
    installed.trainer().init_optim_state(optimizer)
    assert [int(entry["step"]) for entry in optimizer.state.values()] == [1], (
        "init_optim_state counts no step any more: the comment on it in training/recovery/trainer_state.py can go."
    )


def test_init_optim_state_does_nothing_where_there_is_a_gradient():
    parameter = torch.nn.Parameter(torch.ones(1))
    parameter.grad = torch.ones(1)
    optimizer = torch.optim.Adam([parameter])
    installed.trainer().init_optim_state(optimizer)
    assert not optimizer.state, "init_optim_state no longer minds gradients: healing need not clear them."
