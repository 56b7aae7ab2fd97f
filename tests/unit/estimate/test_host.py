"""``validate`` and ``plan`` on hosts of a real size, and on GPUs that lack a number format."""

import dataclasses

import pytest

from monarch_titan.cli.main import main
from monarch_titan.config.loader import load
from monarch_titan.estimate import overheads
from monarch_titan.estimate.job_fit import gpu_warnings, measure
from monarch_titan.estimate.number_formats import format_error
from monarch_titan.estimate.plan import PlanAssumptions, plan
from monarch_titan.estimate.rates import HardwareRates

pytestmark = pytest.mark.slow

LLAMA = "llama3_8b_diloco"
PARAMETERS = 8.03e9
ON_HOST = "fault_tolerance.outer_state=host"
MXFP8 = "torchtitan.converters.mxfp8_linear.enable=true", "torchtitan.converters.mxfp8_linear.fqns=[feed_forward]"
ON_TEXT = "data=local_text", f"dataloader.dataset_path={__file__}", "hf_assets_path=byte_tokenizer"


def planned(*job):
    return plan(load(*job), gpu=None, hosts=None, assumed=PlanAssumptions())


@pytest.mark.parametrize(
    ("options", "rows"),
    [
        ((), {73: (36, 36), 71: (16, 16), 31: (16, 0), 15: (16, 0)}),
        ((ON_HOST, "float8_comm.between_replicas=true"), {89: (56, 44), 87: (32, 20), 39: (28, 0), 27: (28, 0)}),
    ],
)
def test_peak_and_pins_follow_the_free_memory(options, rows):
    """The rows are in bytes per parameter. ``test_rehearsal.py`` compares such peaks with those of a trainer."""
    config = load(LLAMA, *options)
    estimate = measure(config)
    for free, (peak, pinned) in rows.items():
        host = dataclasses.replace(estimate.host, free=free * PARAMETERS)
        assert (round(host.peak / PARAMETERS), round(host.pinned / PARAMETERS)) == (peak, pinned)
        assert (host.shortage() is not None) == (peak > free)
        job = dataclasses.replace(estimate, host=host)
        pause, writing = overheads.checkpoints(config, job, HardwareRates(), step=10.0)
        assert (pause.seconds > writing) == (pinned == 0), "training waits for the disk"
        assert bool(overheads.copies(config, job, HardwareRates(), step=10.0).interval) == (pinned > 20)


def test_state_stays_on_a_full_gpu_if_the_host_is_full_too():
    config = load(LLAMA, "monarch.target_gpu=H100-80GB", "training.local_batch_size=3")
    assert [bool(measure(config, free * PARAMETERS).worst.memory.host) for free in (17, 15)] == [True, False]


def test_return_of_a_replica_includes_its_pinning():
    job = planned(LLAMA)
    assert job.pinning == pytest.approx(36, abs=0.5)
    lost = [dataclasses.replace(job, pinning=seconds).lost(20)[1] / job.failures for seconds in (job.pinning, 0)]
    assert lost[0] - lost[1] == pytest.approx(job.pinning)


@pytest.mark.parametrize(("optimizer", "size"), [("AdamW", 12), ("Adagrad", 8), ("SGD", 4)])
def test_outer_state_has_the_size_of_a_users_optimizer(optimizer, size):
    rank = measure(load("llama3_debug", f"fault_tolerance.outer_optimizer.optimizer=torch.optim.{optimizer}")).worst
    assert rank.memory.lasting("outer state") == size * rank.exchanged


@pytest.mark.parametrize(
    ("gpu", "options", "runs"),
    [
        ("MI355X", MXFP8, False),
        ("b200", MXFP8, True),
        ("H200", ("torchtitan.converters.nvfp4_linear.enable=false",), True),
        ("A100-80GB", ("float8=dense",), False),
        ("A100-80GB", ("float8=dense", "torchtitan.converters.float8_linear.emulate=true"), True),
    ],
)
def test_format_that_the_gpu_lacks_is_named(gpu, options, runs):
    assert (format_error(load(LLAMA, f"monarch.target_gpu={gpu}", *options)) is None) == runs


def test_such_a_format_fails_validate_and_only_warns_a_start(capsys):
    job = LLAMA, "monarch.target_gpu=MI355X", *MXFP8, *ON_TEXT
    assert main(["validate", *job]) == 2
    assert "runs torchtitan.converters.mxfp8_linear (B200), got" in " ".join("".join(capsys.readouterr()).split())
    (warning,) = gpu_warnings(load(*job))
    assert warning.startswith("the job will probably fail: monarch.target_gpu must be a GPU on which")
