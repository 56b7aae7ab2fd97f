"""A table of GPUs, and a model of the time of a training step on them.

Each part of a step takes its FLOPs or bytes divided by a published rate from ``GPUS``. ``MATMUL_EFFICIENCY``,
``OVERLAP_SLOWDOWN``, ``CUDA`` and ``ROCM`` were tuned to the published runs in
``tests/unit/estimate/test_throughput.py``.

Not modelled: the communication of context parallelism, kernel launches, load imbalance among experts, data loading,
and that ROCm's streams share 4 hardware queues, in which one stream's work can delay another's.

``ROCM`` is fitted to five runs on one host of MI300X or MI325X, and to whole steps, so the parts of a step are less
certain than their sum. With experts the figure is rough: AMD measured both 13,000 and 28,000 tokens/s for one model,
before and after a repair of its compilation and its forced balance. The five runs fit even better if the experts' lost
time is a cost per parameter of a rank, instead of per token. The 671B recipes would then be about 45% faster. This
model takes the slower reading, because the other gives plain PyTorch the speed of Primus.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from monarch_titan.errors import ConfigError
from monarch_titan.titan.contract import TokenCosts

MATMUL_EFFICIENCY = 0.75
"""The share of the best measured matmul rate that training reaches, with its less favorable shapes and clocks."""

NETWORK_EFFICIENCY = 0.9
"""The share of the network's bandwidth that large messages reach."""

COPY_EFFICIENCY = 0.8
"""The share of the data sheet's bandwidth that memory transfers and collectives reach."""

OVERLAP_SLOWDOWN = 0.15
"""The delay that a collective adds to overlapping computation, as a share of the collective's time."""

BACKWARD = 1.2
"""Elementwise memory traffic of the backward pass, relative to the forward pass."""
FLOAT8 = 3.0
"""Elementwise memory traffic of FP8 casts, relative to the forward pass."""
EAGER = 2.2
"""The factor on all elementwise memory traffic without a compiler that fuses operations."""

LOGIT_BYTES = 16
"""Memory traffic per logit in a compiled loss."""
EAGER_LOGIT_BYTES = 30
"""The same without a compiler."""

OPTIMIZER_BYTES = 30
"""Memory traffic per parameter in AdamW with fp32 states."""

TENSOR_MESSAGES = 10
"""All-gathers and reduce-scatters of hidden states per block with tensor parallelism, forward and backward."""

ASYNC_TP_OVERLAP = 0.7
"""The share of their time that async tensor parallelism hides behind matrix products."""


@dataclass(frozen=True, kw_only=True, slots=True)
class KernelEfficiency:
    """The efficiency of PyTorch's and torchao's kernels on one vendor's GPUs."""

    attention: float
    """The rate of attention, forward and backward, relative to the best bf16 matrix products."""
    float8: float = 1.0
    """The efficiency of FP8 linear layers, relative to ``MATMUL_EFFICIENCY``."""
    experts: float | None = None
    """The rate of routed experts in any precision, relative to bf16 linear layers. None for no separate rate."""


CUDA = KernelEfficiency(attention=0.5)

ROCM = KernelEfficiency(attention=0.14, float8=0.7, experts=0.35)
"""Without Primus-Turbo. Experts have one rate because AMD measured no gain from torchao's FP8 for them.

The factors are fitted to whole steps, so ``experts`` includes all else that slows such a model, such as uneven routing.
"""


@dataclass(frozen=True, kw_only=True, slots=True)
class GpuSpec:
    """A GPU's memory, and its rates in FLOPs or bytes per second."""

    memory: float
    """Usable memory in GiB."""
    peak: float
    """The data sheet's rate of bf16 matrix products, which is the denominator of MFU."""
    bf16: float
    """The best measured rate of bf16 matrix products."""
    float8: float
    bandwidth: float
    """Memory bandwidth."""
    link: float
    """Bandwidth to the other GPUs of the host, in one direction."""
    network: float
    """Bandwidth to other hosts, in one direction, with one network card per GPU."""
    per_host: int = 8
    """The number of GPUs that ``link`` connects."""
    kernels: KernelEfficiency = CUDA
    host_memory: float = 2e12
    """The free bytes of the usual host of ``per_host`` GPUs. The system and the processes have the rest of 2 TiB."""
    formats: tuple[str, ...] = ("float8",)
    """The number formats that TorchTitan's converters accept it for, by the first word of their names."""


_instinct = partial(GpuSpec, network=50e9, kernels=ROCM)

# Memory is the total capacity that torch reports: the lowest value in the out-of-memory messages of public bug reports
# ("a total capacity of 79.14 GiB"), which do not tell A100 from H100. It is below the nominal size because NVIDIA
# counts in 10^9 bytes and drivers reserve some. Data sheets: AMD Instinct MI300X 192, MI325X 256 and MI355X 288 GB;
# NVIDIA A100 80, H100 SXM 80 and H200 141 GB. Sources give 180 or 192 GB for the B200; the reports agree on 178.35 GiB.
#
# Measured matrix products: for NVIDIA and the MI355X the table "Maximum Achievable Matmul FLOPS" of Stas Bekman's
# Machine Learning Engineering, for MI300X and MI325X AMD's "Measuring Max-Achievable FLOPs, part 2". The A100 has no
# FP8. The MI355X's FP8 rate is taken as twice its bf16 rate, for lack of a measurement. Other rates are the vendors'.
#
# Hosts: NVIDIA's DGX systems have 2 TB. Hosts of MI300X are commonly sold with 2 TB, and the later ones with 3 TB.
GPUS = {
    "A100-80GB": GpuSpec(
        memory=79.14,
        peak=312e12,
        bf16=271.2e12,
        float8=271.2e12,
        bandwidth=2.0e12,
        link=300e9,
        network=25e9,
        formats=(),
    ),
    "H100-80GB": GpuSpec(
        memory=79.14, peak=989e12, bf16=794.5e12, float8=1402.6e12, bandwidth=3.35e12, link=450e9, network=50e9
    ),
    "H200": GpuSpec(
        memory=139.72, peak=989e12, bf16=794.5e12, float8=1453.4e12, bandwidth=4.8e12, link=450e9, network=50e9
    ),
    "B200": GpuSpec(
        memory=178.35,
        peak=2250e12,
        bf16=1745e12,
        float8=3432.5e12,
        bandwidth=8.0e12,
        link=900e9,
        network=50e9,
        formats=("float8", "mxfp8", "nvfp4"),
    ),
    "MI300X": _instinct(memory=191.69, peak=1307e12, bf16=708e12, float8=1273e12, bandwidth=5.3e12, link=448e9),
    "MI325X": _instinct(
        memory=255.69, peak=1307e12, bf16=843e12, float8=1519e12, bandwidth=6.0e12, link=448e9, host_memory=3e12
    ),
    "MI355X": _instinct(
        memory=287.98, peak=2516e12, bf16=1565e12, float8=3130e12, bandwidth=8.0e12, link=537e9, host_memory=3e12
    ),
}


def local_gpu() -> str | None:
    """Return the name in ``GPUS`` of this host's first GPU, or None if it has none or another. Starts the driver."""
    import torch

    if not torch.cuda.is_available():
        return None
    found = torch.cuda.get_device_properties(0)
    return gpu_model(found.name, found.total_memory)


def gpu_model(device: str, memory: int) -> str | None:
    """Return the name in ``GPUS`` of a device with this name and these bytes of memory, or None."""
    for name, gpu in GPUS.items():
        if name.partition("-")[0] in device and abs(memory / 2**30 / gpu.memory - 1) < 0.05:
            return name
    return None


def find_gpu(name: str) -> GpuSpec:
    """Return the GPU with this name, ignoring case.

    Raises ConfigError with the nearest name if it is unknown.
    """
    by_name = {each.lower(): each for each in GPUS}
    if name.lower() in by_name:
        return GPUS[by_name[name.lower()]]
    near = [each for each in by_name if name and each.startswith(name.lower())]
    near = near or difflib.get_close_matches(name.lower(), by_name, n=1, cutoff=0.4)
    hint = f"did you mean {by_name[near[0]]}?" if near else "for another GPU, compare the memory yourself."
    raise ConfigError(
        f'monarch.target_gpu must be one of {", ".join(GPUS)}, got "{name}"; {hint}', option="monarch.target_gpu"
    )


def capacity(name: str) -> int:
    """Return the bytes that torch can use on a GPU. Raises ConfigError for an unknown name."""
    return int(find_gpu(name).memory * 2**30)


@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaLayout:
    """The parallelism, batch size and precision of a replica."""

    ranks: int
    tensor: int = 1
    context: int = 1
    pipeline: int = 1
    stages: int = 1
    """Stages per pipeline rank."""
    expert: int = 1
    sequences: float
    """Sequences per micro-batch."""
    seq_len: int
    passes: int = 1
    """Micro-batches per step."""
    recomputed: float = 0.0
    """Share of the forward pass's products that the backward pass repeats; 1 for everything."""
    float8: bool = False
    compiled: bool = False
    async_tp: bool = False
    """Whether tensor parallelism overlaps its communication with matrix products."""
    resharded: bool = True
    """Whether FSDP gathers the parameters again for each pass."""
    dispatches_per_host: bool = False
    """Whether a token is sent once per host instead of once per expert."""
    gathered_bytes: float = 2
    """The bytes of an element in FSDP's own buffers, even if it is sent in FP8."""
    reduced_bytes: float = 4
    gathers_float8: bool = False
    reduces_float8: bool = False
    """Whether gradients are sent in FP8, for which the reduce-scatter is an all-to-all."""
    dispatched_bytes: float = 2
    muon: bool = False
    padding: tuple[float, float] = (1.0, 1.0)
    """The largest shard over the mean one, of the dense parameters and of the experts. FSDP pads all to the largest."""

    @property
    def tokens(self) -> float:
        """Tokens per step of the whole replica."""
        data = self.ranks / (self.tensor * self.context * self.pipeline)
        return self.sequences * self.seq_len * self.passes * data


def step(model: TokenCosts, gpu: GpuSpec, layout: ReplicaLayout) -> dict[str, float]:
    """Return the seconds of a step by purpose. They add up to the step time."""
    tokens = layout.sequences * layout.seq_len / layout.context / layout.pipeline
    share = tokens / layout.tensor
    rate = MATMUL_EFFICIENCY * gpu.bf16
    full_recompute = layout.recomputed >= 1
    per_pass = {
        "matrix products": share * (3 + layout.recomputed) * _product_seconds(model, gpu, layout)
        + 6 * share * model.vocabulary * model.hidden / rate,
        "attention": share
        * layout.seq_len
        * model.attention
        * (4.5 if full_recompute else 3.5)
        / (gpu.kernels.attention * gpu.bf16),
        "memory traffic": share * _traffic(model, layout) / (COPY_EFFICIENCY * gpu.bandwidth),
        "tensor parallelism": _tensor_parallel_seconds(model, gpu, layout, tokens),
        "expert parallelism": _expert_parallel_seconds(model, gpu, layout, share),
    }
    computed = sum(per_pass.values())
    held, gather, reduction = _fsdp(model, gpu, layout)
    once = 0.0
    if layout.resharded:
        sent = 2 * gather + reduction
        copied = held * _fsdp_traffic(layout) / (COPY_EFFICIENCY * gpu.bandwidth)
        per_pass["FSDP"] = max(0.0, sent - 0.9 * computed) + OVERLAP_SLOWDOWN * sent + copied
    else:
        once = (gather + reduction) / 2
    times = {name: seconds * layout.passes for name, seconds in per_pass.items()}
    times["FSDP"] = times.get("FSDP", 0.0) + once
    times["pipeline bubble"] = sum(per_pass.values()) * (layout.pipeline - 1) / layout.stages
    times["optimizer"] = OPTIMIZER_BYTES * model.parameters / layout.ranks / (COPY_EFFICIENCY * gpu.bandwidth)
    times["Muon"] = model.muon / layout.ranks / rate if layout.muon else 0.0
    return {name: seconds for name, seconds in times.items() if seconds}


def overlap_share(times: dict[str, float], layout: ReplicaLayout) -> float:
    """Return the share of a ``step`` in which complete gradients can be sent: the last micro-batch's backward pass.

    A pipeline completes all gradients of a stage at once, so only the rank's other stages count.
    """
    outside = sum(times.get(name, 0.0) for name in ("pipeline bubble", "optimizer", "Muon"))
    micro_batch = (1 - outside / sum(times.values())) / layout.passes
    backward = micro_batch * (2 + layout.recomputed) / (3 + layout.recomputed)
    return backward if layout.pipeline == 1 else backward * (1 - 1 / layout.stages)


def _product_seconds(model: TokenCosts, gpu: GpuSpec, layout: ReplicaLayout) -> float:
    """Return the seconds of the blocks' matrix products for one token in a forward pass."""
    kernels = gpu.kernels
    linear_rate = kernels.float8 * gpu.float8 if layout.float8 else gpu.bf16
    expert_rate = linear_rate if kernels.experts is None else kernels.experts * gpu.bf16
    routed = routed_matrices(model)
    return 2 * ((model.matrices - routed) / linear_rate + routed / expert_rate) / MATMUL_EFFICIENCY


def routed_matrices(model: TokenCosts) -> float:
    """Return the part of ``model.matrices`` in routed experts. It is too high if the embedding is also the head."""
    if not model.experts:
        return 0.0
    linear = model.parameters - model.experts - 2 * model.vocabulary * model.hidden
    return model.matrices - max(0.0, linear)


def _fsdp(model: TokenCosts, gpu: GpuSpec, layout: ReplicaLayout) -> tuple[float, float, float]:
    """Return the elements that a rank gathers in one pass, and the seconds of its all-gathers and reduce-scatters.

    The GPUs of a host share their network cards only for the parameters that they all gather. With tensor or expert
    parallelism, each gathers other ones through its own card. In an all-to-all, each always uses only its own.
    """
    elements = ring = all_to_all = 0.0
    experts = model.experts if layout.expert > 1 else 0.0
    link = COPY_EFFICIENCY * gpu.link
    card = NETWORK_EFFICIENCY * gpu.network
    groups = zip((model.parameters - experts, experts), (layout.tensor, layout.expert), layout.padding, strict=True)
    for parameters, degree, padding in groups:
        whole = padding * parameters / degree / layout.pipeline
        shards = layout.ranks / degree / layout.pipeline
        gathered = whole * max(0.0, 1 - 1 / shards)
        on_host = max(1, gpu.per_host // degree)
        elements += gathered
        ring += gathered / (min(link, card * on_host) if layout.ranks > gpu.per_host else link)
        all_to_all += max(gathered / link, whole * (1 - on_host / shards) / card)
    gather = ring * (1 if layout.gathers_float8 else layout.gathered_bytes)
    return elements, gather, all_to_all if layout.reduces_float8 else ring * layout.reduced_bytes


def _fsdp_traffic(layout: ReplicaLayout) -> float:
    """Return the bytes per gathered element that two all-gathers and a reduce-scatter move in the GPU's memory."""
    gather = 2 * layout.gathered_bytes
    if layout.gathers_float8:
        gather += 1 + layout.gathered_bytes  # unpacking
    reduction = 2 * layout.reduced_bytes
    if layout.reduces_float8:
        reduction += layout.reduced_bytes + 1 + 1  # packing, and the sum of what arrives
    return 2 * gather + reduction


def sensitivity(seconds: Callable[[GpuSpec], float], gpu: GpuSpec) -> dict[str, float]:
    """Return the relative gain in speed per small relative gain in each hardware rate.

    Args:
        seconds: returns the step time on a GPU.
    """
    factor = 1.01
    base = seconds(gpu)
    faster = {
        "matrix products": replace(gpu, bf16=gpu.bf16 * factor, float8=gpu.float8 * factor),
        "memory": replace(gpu, bandwidth=gpu.bandwidth * factor),
        "links in a host": replace(gpu, link=gpu.link * factor),
        "network": replace(gpu, network=gpu.network * factor),
    }
    return {name: (base / seconds(each) - 1) / (factor - 1) for name, each in faster.items()}


def _traffic(model: TokenCosts, layout: ReplicaLayout) -> float:
    """Return the bytes per token that elementwise operations read and write."""
    passes = 1 + BACKWARD
    if layout.recomputed > 0:
        passes += 1
    if layout.float8:
        passes += FLOAT8
    logits = model.vocabulary * (LOGIT_BYTES if layout.compiled else EAGER_LOGIT_BYTES)
    return 2 * model.between * passes * (1 if layout.compiled else EAGER) + logits


def _tensor_parallel_seconds(model: TokenCosts, gpu: GpuSpec, layout: ReplicaLayout, tokens: float) -> float:
    others = (layout.tensor - 1) / layout.tensor
    sent = TENSOR_MESSAGES * 2 * model.layers * model.hidden * tokens * others
    exposed = 1 - ASYNC_TP_OVERLAP if layout.async_tp else 1.0
    return sent / (COPY_EFFICIENCY * gpu.link) * exposed


def _expert_parallel_seconds(model: TokenCosts, gpu: GpuSpec, layout: ReplicaLayout, share: float) -> float:
    """Return the seconds of expert dispatch and combine, forward and backward, without overlap."""
    if layout.expert == 1 or not model.dispatched:
        return 0.0
    sent = 4 * model.dispatched * layout.dispatched_bytes * share
    if layout.expert <= gpu.per_host:
        return sent * (1 - 1 / layout.expert) / (0.7 * gpu.link)
    hosts = layout.expert / gpu.per_host
    sends_per_expert = hosts * (1 - (1 - 1 / hosts) ** model.top_k) / model.top_k if layout.dispatches_per_host else 1.0
    return sent * sends_per_expert * (1 - 1 / hosts) / (NETWORK_EFFICIENCY * gpu.network)
