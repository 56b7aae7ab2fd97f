"""The model of a step's time, against trainings whose speed was published with all their settings."""

from __future__ import annotations

import re
import statistics
from dataclasses import dataclass, replace

import pytest
from omegaconf import DictConfig

from monarch_titan.cli.main import main
from monarch_titan.config.loader import load
from monarch_titan.estimate.overheads import count_exchange
from monarch_titan.estimate.rates import HardwareRates
from monarch_titan.estimate.throughput import GPUS, GpuSpec, ReplicaLayout, sensitivity, step
from monarch_titan.titan import installed
from monarch_titan.titan.contract import TokenCosts
from monarch_titan.titan.model.model_size import costs
from tests.support.titan import by_release


def dense(
    *, layers: int, hidden: int, heads: int, groups: int = 0, inner: int, vocabulary: int, gated: bool = True
) -> TokenCosts:
    """A transformer as Llama is or, not gated, as GPT: its output layer is the embedding then."""
    attention = 2 * hidden**2 * (1 + (groups or heads) / heads)
    matrices = layers * (attention + (3 if gated else 2) * hidden * inner)
    widths = 12 * hidden + 2.5 * hidden + (3 if gated else 2) * inner
    return TokenCosts(
        layers=layers,
        hidden=hidden,
        matrices=matrices,
        vocabulary=vocabulary,
        attention=2 * layers * hidden,
        between=layers * widths,
        parameters=matrices + (1 + gated) * vocabulary * hidden,
    )


def mixture(base: TokenCosts, *, layers: int, experts: int, top_k: int, shared: int, inner: int) -> TokenCosts:
    """Experts in so many of a model's layers, which have no other feed-forward layer."""
    one = 3 * base.hidden * inner
    return replace(
        base,
        matrices=base.matrices + layers * (top_k + shared) * one,
        between=base.between + layers * ((top_k + shared) * 3 * inner + 4 * top_k * base.hidden),
        parameters=base.parameters + layers * (experts + shared) * one,
        experts=layers * experts * one,
        dispatched=layers * top_k * base.hidden,
        top_k=top_k,
    )


def deepseek_v3(*, dense_layers: int = 3, expert_layers: int = 58) -> TokenCosts:
    layers = dense_layers + expert_layers
    hidden, heads = 7168, 128
    attention = hidden * 1536 + 1536 * heads * 192 + hidden * 576 + 512 * heads * 256 + heads * 128 * hidden
    first = dense_layers * 3 * hidden * 18432
    base = TokenCosts(
        layers=layers,
        hidden=hidden,
        matrices=layers * attention + first,
        vocabulary=129280,
        attention=layers * heads * (192 + 128),
        between=layers * (12 * hidden + 2.5 * heads * 192) + dense_layers * 3 * 18432,
        parameters=layers * attention + first + 2 * 129280 * hidden,
    )
    return mixture(base, layers=expert_layers, experts=256, top_k=8, shared=1, inner=2048)


LLAMA_8B = dense(layers=32, hidden=4096, heads=32, groups=8, inner=14336, vocabulary=128256)
LLAMA_70B = dense(layers=80, hidden=8192, heads=64, groups=8, inner=28672, vocabulary=128256)
LLAMA_405B = dense(layers=126, hidden=16384, heads=128, groups=8, inner=53248, vocabulary=128256)
NVIDIA_405B = dense(layers=126, hidden=16384, heads=128, groups=16, inner=53248, vocabulary=50304)
NEMOTRON = dense(layers=96, hidden=18432, heads=96, groups=8, inner=73728, vocabulary=256000, gated=False)
MPT_70B = dense(layers=80, hidden=8192, heads=64, inner=32768, vocabulary=50432, gated=False)
MPT_13B = dense(layers=40, hidden=5120, heads=40, inner=20480, vocabulary=50432, gated=False)
GPT_175B = dense(layers=96, hidden=12288, heads=96, inner=49152, vocabulary=64000, gated=False)
GROK = mixture(
    dense(layers=64, hidden=6144, heads=48, groups=8, inner=0, vocabulary=131072),
    layers=64, experts=8, top_k=2, shared=0, inner=32768,
)  # fmt: skip
DEEPSEEK_V3 = deepseek_v3()
FOUR_LAYERS = deepseek_v3(dense_layers=0, expert_layers=4)
DEEPSEEK_16B = TokenCosts(
    layers=27, hidden=2048, matrices=2.2416e9, vocabulary=102400, attention=138240, between=3.169e6,
    parameters=15.7065e9, experts=14.3949e9, dispatched=319488, top_k=6,
)  # fmt: skip

A100, H100, H200 = GPUS["A100-80GB"], GPUS["H100-80GB"], GPUS["H200"]
SLOWER = (500 / 700) ** (1 / 3)
"""Power grows with the cube of a clock."""
H100_500W = replace(H100, bf16=SLOWER * H100.bf16, float8=SLOWER * H100.float8, bandwidth=2.4e12)
H800 = replace(H100, link=200e9)
GB300 = replace(GPUS["B200"], bf16=1822e12, float8=3615.6e12, network=100e9, per_host=72)
TITAN = {"seq_len": 8192, "sequences": 2, "recomputed": 0.5}
NVIDIA = {"sequences": 1, "async_tp": True, "resharded": False}


@dataclass(frozen=True, kw_only=True)
class Published:
    """Tokens a second of a GPU that somebody has measured."""

    source: str
    model: TokenCosts
    gpu: GpuSpec
    layout: ReplicaLayout
    speed: float

    @property
    def predicted(self) -> float:
        seconds = sum(step(self.model, self.gpu, self.layout).values())
        return self.layout.tokens / self.layout.ranks / seconds

    @property
    def error(self) -> float:
        return self.predicted / self.speed - 1


def published(source: str, model: TokenCosts, gpu: GpuSpec, speed: float, **layout: object) -> Published:
    return Published(source=source, model=model, gpu=gpu, speed=speed, layout=ReplicaLayout(**layout))


TORCHTITAN = "torchtitan, docs/benchmarks/llama3_h100_202412_torchtitan.md"
BENCHMARKING = "NVIDIA dgxc-benchmarking"
FOUNDRY = "MosaicML llm-foundry, scripts/train/benchmarking"
RUNS = [
    published(TORCHTITAN, LLAMA_8B, H100_500W, 5762, ranks=8, **TITAN),
    published(TORCHTITAN, LLAMA_8B, H100_500W, 6667, ranks=8, compiled=True, **TITAN),
    published(TORCHTITAN, LLAMA_8B, H100_500W, 8532, ranks=8, compiled=True, float8=True, **TITAN),
    published(TORCHTITAN, LLAMA_8B, H100_500W, 2540, ranks=8, context=2, compiled=True, float8=True,
              seq_len=65536, sequences=1, recomputed=1),
    published(TORCHTITAN, LLAMA_405B, H100_500W, 100, ranks=512, tensor=8, pipeline=8, passes=8, compiled=True,
              float8=True, seq_len=8192, sequences=4, recomputed=1, async_tp=True, resharded=False),
    published("torchtitan, benchmarks/llama3-8b_h200_202506_trainy-whitefiber.md", LLAMA_8B, H200, 10938, ranks=32,
              compiled=True, float8=True, gathered_bytes=1, **TITAN),
    published("torchtitan, docs/graphtrainer-ptc26-runs-release", DEEPSEEK_V3, GB300, 5594, ranks=256, expert=64,
              passes=60, seq_len=4096, sequences=1, float8=True, compiled=True, resharded=False),
    published(BENCHMARKING, LLAMA_70B, H100, 4096 * 8192 / 14.98 / 2048, ranks=2048, tensor=4, pipeline=4, stages=5,
              context=2, passes=64, seq_len=8192, **NVIDIA),
    published(BENCHMARKING, NVIDIA_405B, H100, 252 * 8192 / 17.20 / 576, ranks=576, tensor=8, pipeline=9, stages=7,
              context=2, passes=63, seq_len=8192, **NVIDIA),
    published(BENCHMARKING, NEMOTRON, H100, 32 * 4096 / 4.61 / 128, ranks=128, tensor=8, pipeline=8, stages=12,
              passes=16, seq_len=4096, **NVIDIA),
    published(BENCHMARKING, GROK, H100, 1024 * 8192 / 20.83 / 512, ranks=512, tensor=4, pipeline=8, stages=8,
              context=2, expert=8, passes=128, seq_len=8192, **NVIDIA),
    published("NVIDIA NeMo AutoModel, docs/performance-summary.md", DEEPSEEK_V3, H100, 1002, ranks=256, pipeline=4,
              stages=8, expert=64, passes=8, seq_len=4096, sequences=1, recomputed=0.5, dispatches_per_host=True),
    published(FOUNDRY, MPT_70B, A100, 410, ranks=64, passes=4, seq_len=2048, sequences=8, recomputed=1,
              reduced_bytes=2),
    published(FOUNDRY, MPT_13B, A100, 2262, ranks=8, passes=3, seq_len=2048, sequences=2),
]  # fmt: skip
"""Runs with all that a prediction needs. The model's constants were set with them in sight."""

OTHERS = [
    published("torchtitan, docs/performance.md of 2024", LLAMA_8B, A100, 2973, ranks=64, **{**TITAN, "sequences": 1}),
    published("Llama 3 paper, table 4", LLAMA_405B, H100, 430e12 / LLAMA_405B.operations(8192), ranks=8192, tensor=8,
              pipeline=16, stages=8, passes=32, seq_len=8192, **{**NVIDIA, "async_tp": False}),
    published("DeepSeek-V3 technical report", DEEPSEEK_V3, H800, 1543, ranks=2048, pipeline=16, stages=2, expert=64,
              passes=120, seq_len=4096, float8=True, dispatches_per_host=True, **NVIDIA),
    published("MegaScale paper, table 1", GPT_175B, A100, 1984e3 / 12288, ranks=12288, tensor=8, pipeline=8, stages=6,
              passes=32, seq_len=2048, **NVIDIA),
]  # fmt: skip
"""Runs that leave something unsaid, which is guessed here. No constant was set by them, but the guess of what the Llama
3 paper's run hides was changed after its result was seen."""

TORCHAO = "torchao, docs/source/workflows/training.md"
PROJECTION = "AMD ROCm blog on Primus projection"
AMD_LLAMA = {"seq_len": 8192, "recomputed": 0.5, "compiled": True}
AMD_DEEPSEEK = {"ranks": 8, "expert": 8, "seq_len": 4096, "compiled": True}
AMD_FITTED = {
    "8B": published(TORCHAO, LLAMA_8B, GPUS["MI300X"], 5376.5, ranks=8, sequences=1, **AMD_LLAMA),
    "8B, FP8": published(TORCHAO, LLAMA_8B, GPUS["MI300X"], 5891, ranks=8, sequences=1, float8=True, **AMD_LLAMA),
    # Inferred from the times and calls per step in PyTorch's blog "FP8 Training on AMD GPUs with TorchTitan and
    # TorchAO": the batch, the recomputation, and experts in all layers. Guessed: compilation, and FP8 linear layers.
    "671B": published("pytorch/ao#4311", FOUR_LAYERS, GPUS["MI325X"], 7156, sequences=1, recomputed=1, **AMD_DEEPSEEK),
    "671B, FP8": published("pytorch/ao#4311", FOUR_LAYERS, GPUS["MI325X"], 7027, sequences=1, recomputed=1,
                           float8=True, **AMD_DEEPSEEK),
    # Primus's configurations of this model have Primus-Turbo, forced balance, and plain instead of latent attention.
    "16B, Primus": published("AMD-AGI/Primus#1022", DEEPSEEK_16B, GPUS["MI325X"], 18143, sequences=8, **AMD_DEEPSEEK),
}  # fmt: skip
"""The runs that set ``ROCM``: the first its ``attention``, the second its ``float8``, and the rest its ``experts``."""

AMD_HELD_OUT = {
    "8B, FP8 by tensor": published(TORCHAO, LLAMA_8B, GPUS["MI300X"], 6166, ranks=8, sequences=1, float8=True,
                                   gathered_bytes=1, **AMD_LLAMA),
    # Guessed: recomputation and compilation. These two may have run on Primus's Megatron instead of its TorchTitan.
    "70B, Primus": published(PROJECTION, LLAMA_70B, GPUS["MI325X"], 1174, ranks=64, sequences=1, **AMD_LLAMA),
    "70B, FP8, Primus": published(PROJECTION, LLAMA_70B, GPUS["MI325X"], 1726, ranks=64, sequences=4, float8=True,
                                  **AMD_LLAMA),
    # Inferred from that commit's configuration. The repair restored forced balance and the compilation of whole blocks.
    "16B, Primus, repaired": published("AMD-AGI/Primus#935", DEEPSEEK_16B, GPUS["MI355X"], 28000, sequences=9,
                                       **AMD_DEEPSEEK),
    "16B, Primus, not repaired": published("AMD-AGI/Primus#935", DEEPSEEK_16B, GPUS["MI355X"], 13000, sequences=9,
                                           **AMD_DEEPSEEK),
    # Guessed: recomputation, and FP8 linear layers. pytorch/ao#4069 later ended these kernels' tuning in each step.
    "16B, early FP8": published("pytorch/ao#3973", DEEPSEEK_16B, GPUS["MI300X"], 2153, sequences=4, recomputed=0.5,
                                float8=True, **AMD_DEEPSEEK),
}  # fmt: skip
"""Runs that were set aside before the fit. Do not tune a constant to them."""

AMD = AMD_FITTED | AMD_HELD_OUT
ALL = [*RUNS, *OTHERS, *AMD.values()]


@pytest.mark.parametrize("runs", [RUNS, OTHERS], ids=["all settings known", "some guessed"])
def test_published_runs_are_as_fast_as_it_says(runs):
    errors = [abs(run.error) for run in runs]
    assert statistics.median(errors) < 0.12
    assert max(errors) < 0.3


@pytest.mark.parametrize("name", [*AMD_FITTED, "8B, FP8 by tensor"])
def test_amds_runs_are_within_30_percent(name):
    assert abs(AMD[name].error) < 0.3


@pytest.mark.parametrize("name", ["8B", "671B"])
def test_float8_gains_on_amd_what_was_published(name):
    plain = AMD[name]
    float8 = AMD[f"{name}, FP8"]
    assert float8.predicted / plain.predicted == pytest.approx(float8.speed / plain.speed, abs=0.025)


@pytest.mark.parametrize("run", ALL, ids=lambda run: run.source)
def test_twice_the_hardware_is_twice_as_fast(run):
    grows = sensitivity(lambda gpu: sum(step(run.model, gpu, run.layout).values()), run.gpu)
    assert sum(grows.values()) == pytest.approx(1, abs=0.03)


def test_time_of_a_step_is_in_its_parts():
    one = ReplicaLayout(ranks=1, sequences=1, seq_len=8192)
    assert set(step(LLAMA_8B, H100, one)) == {"matrix products", "attention", "memory traffic", "optimizer"}
    assert "FSDP" in step(LLAMA_8B, H100, replace(one, ranks=8))
    piped = step(LLAMA_8B, H100, replace(one, ranks=8, pipeline=8, passes=8))
    assert piped["pipeline bubble"] == pytest.approx(
        7 / 8 * sum(piped[name] for name in set(step(LLAMA_8B, H100, one)) - {"optimizer"})
    )


def test_exchange_of_replicas_takes_what_its_bytes_take():
    def seconds(float8):
        exchange = count_exchange("nccl", int(8.03e9 / 8), replicas=2, float8=float8)
        return exchange.transfer_seconds(0.1125e9, HardwareRates())

    # 8.03e9 parameters on 8 ranks, 4 bytes each, at 0.9 Gbit/s; half of them twice with two replicas.
    assert seconds(False) == pytest.approx(8.03e9 / 8 * (4 + 12 / 4096) / 0.1125e9, rel=1e-4)
    assert seconds(True) == pytest.approx(8.03e9 / 8 * (33 / 32 + 12 / 4096) / 0.1125e9, rel=1e-4)


@pytest.mark.parametrize(
    ("module", "config", "ours"),
    [
        ("llama3", "llama3_8b", LLAMA_8B),
        ("deepseek_v3", "deepseek_v3_16b", DEEPSEEK_16B),
        ("deepseek_v3", "deepseek_v3_671b", DEEPSEEK_V3),
    ],
)
def test_costs_of_titans_models_are_counted(module, config, ours):
    found = costs(installed.meta_model(load(DictConfig({"torchtitan": {"module": module, "config": config}}))).whole)
    assert (found.layers, found.hidden, found.vocabulary, found.top_k) == (
        ours.layers,
        ours.hidden,
        ours.vocabulary,
        ours.top_k,
    )
    for name in ("matrices", "attention", "parameters", "experts", "dispatched"):
        assert getattr(found, name) == pytest.approx(getattr(ours, name), rel=0.01), name
    assert found.between == pytest.approx(ours.between, rel=0.15)


@pytest.mark.slow
def test_plan_of_a_recipe(capsys, other_layouts):
    plan, exchanges = ["plan", "llama3_8b_diloco", "--gpu", "H100-80GB"], []
    for network in ("50", "1"):
        assert main([*plan, "--hosts", "4", "--network", network]) == 0
        told = capsys.readouterr().out
        assert "tokens/s per GPU" in told
        exchanges.append(
            float(re.search(r"4 replicas average their models every \d+ steps, and wait ([\d.]+) s", told)[1])
        )
    on_gpu = (
        by_release(227, 195) * 17 * 25e-6
    )  # the launches of the outer optimizer and the checks, which outlast their kernels
    assert exchanges[1] - on_gpu == pytest.approx(50 * (exchanges[0] - on_gpu), rel=0.01)
    assert re.search(r"2 x 2 +[\d,]+ +\d+ GiB\n4 x 1, current", told)
    # Over 1 Gbit/s they mostly wait for each other, and so gain most from a faster network.
    assert re.search(r"10% more of +adds to the speed *\nnetwork +[5-9]", told)
    assert main([*plan, "--hosts", "0"]) == 2
    assert "--hosts must be greater than 0, got 0." in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("method", ["diloco", "none"])
def test_plan_has_both_methods_side_by_side_and_recommends_by_the_network(capsys, method):
    def plan(*options):
        assert main(["plan", "llama3_8b_diloco", "monarch.num_replicas=8", *options]) == 0
        return capsys.readouterr().out

    told = plan(f"fault_tolerance.semi_sync_method={method}")
    rows = re.findall(r"^(DiLoCo|synchronous)(, current)? +([\d,]+) +(\d+)% +([\d,]+) +\d+ GiB", told, re.MULTILINE)
    assert [(name, bool(current), worth) for name, current, _, worth, _ in rows] == [
        ("DiLoCo", method == "diloco", "80"),
        ("synchronous", method == "none", "100"),
    ]
    (other,) = [row for row in rows if not row[1]]
    other_method = "none" if method == "diloco" else "diloco"
    assert f"\n{other[2]} tokens/s per GPU" in plan(f"fault_tolerance.semi_sync_method={other_method}")
    assert 'recommended: fault_tolerance.semi_sync_method = "none"' in told
    assert 'semi_sync_method = "diloco"' in plan(f"fault_tolerance.semi_sync_method={method}", "--network", "10")


def test_plan_refuses_a_speed_beyond_the_hardware(capsys):
    plan = ["plan", "llama3_8b_diloco", "--gpu", "H100-80GB", "--hosts", "4", "--speed"]
    assert main([*plan, "1e6"]) == 2
    assert "--speed must be at most 27,2" in capsys.readouterr().err


@pytest.mark.slow
def test_plan_takes_a_speed_that_was_measured(capsys):
    """What is left to work out is what replicas cost each other, and failures."""
    plan = ["plan", "llama3_8b_diloco", "--gpu", "H100-80GB", "--hosts", "4", "--speed", "1000", "--network", "1"]
    assert main(plan) == 0
    told = capsys.readouterr().out
    efficiency = float(re.search(r"([\d.]+)% of the speed of a single replica", told)[1]) / 100
    assert 0.5 < efficiency < 0.95
    assert f"{1000 * efficiency:,.0f} tokens/s per GPU" in told
    assert "matrix products" not in told
    least = int(re.search(r"(\d+), fastest", told)[1])
    assert "also raise the loss" in told
    lost = {int(row[0]): sum(map(float, row[1:])) for row in re.findall(r"^(\d+)\D+([\d.]+)% +([\d.]+)%", told, re.M)}
    assert len(lost) > 4 and min(lost, key=lost.__getitem__) == least


if __name__ == "__main__":
    for run in ALL:
        print(f"{run.error:+5.0%} of {run.speed:6,.0f} tokens/s per GPU: {run.source}")
