"""The published runs, and what only a GPU would show, on TorchTitan 0.4."""

import pytest

from monarch_titan.control.events import ReplicaFailed
from tests.simulators.accelerator.__main__ import environment
from tests.simulators.rehearsal import expected
from tests.support.runs import as_on_gpus, warm
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def device():
    with warm.another(found := environment(4)):
        yield found


@pytest.mark.ci(4)
def test_llama_8b_on_4_replicas_of_8_gpus():
    expected.llama_8b()


@pytest.mark.parametrize("method", ["diloco", "none"])
def test_llama_70b_on_replicas_of_16_h100s(method):
    expected.full_gpus("llama3_70b_diloco", f"fault_tolerance.semi_sync_method={method}")


def test_first_layers_of_deepseek_671b_on_1024_gpus():
    """All 61 take two minutes more, and run on 0.3."""
    expected.deepseek_671b(layers=7)


@pytest.mark.parametrize(("recipe", "layers"), [("llama3_8b_diloco", 0), ("deepseek_v3_671b_float8_1024", 7)])
def test_orthogonalized_outer_step(recipe, layers):
    expected.orthogonalized(recipe, layers)


@pytest.mark.usefixtures("warm_process")
def test_float8_experts_train_heal_continue_and_export(tmp_path):
    as_on_gpus.float8_experts_train_heal_continue_and_export(tmp_path)


def test_peer_trains_on_while_a_returning_replica_compiles(tmp_path, device):
    as_on_gpus.peer_trains_on_while_a_returning_replica_compiles(tmp_path, device)


def test_pass_before_joining_leaves_no_trace(tmp_path, device):
    as_on_gpus.pass_before_joining_leaves_no_trace(tmp_path, device, "parallelism.expert_parallel_degree=2")


def test_divergence_on_a_device_is_named_and_never_saved(tmp_path, device):
    options = (
        "monarch.num_replicas=1",
        "monarch.procs_per_host=1",
        "fault_tolerance.enable=false",
        "training.seq_len=32",
    )
    options += ("checkpoint.enable=true", "checkpoint.interval=1", "checkpoint.keep_latest_k=0", "metrics.log_freq=100")
    options += ("optim.optimizer.optimizers.0.lr=1e38", "monarch.recovery.max_failures=1")
    with TrainingRun(tmp_path, *options, config="llama3_debug", environment=device) as run:
        assert run.finish() == 1, run.terminal()
    assert run.events(ReplicaFailed)[0].cause == "FloatingPointError: the loss is not finite at step 2"
    assert [path.name for path in run.folder.glob("replica_0/checkpoint/step-*")] == ["step-1"]
