"""What GPUs can do, by the names that ``monarch.target_gpu`` gives them.

How long a training step takes on GPUs that are not there.

Each part of a step is its operations or bytes over a rate that was measured elsewhere (``gpus.py``). ``USED``,
``ATTENTION`` and ``TAKEN`` were set by hand with the published runs of tests/unit/test_throughput.py in sight.

What is left out: context parallelism's own exchange, starts of kernels, experts that get more tokens than others, and
loading data.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable
from dataclasses import dataclass, replace

from monarch_titan.errors import ConfigError
from monarch_titan.titan.port import Costs


@dataclass(frozen=True, kw_only=True, slots=True)
class Gpu:
    """Its memory, and rates in operations or bytes a second."""

    memory: float
    """Usable, in GiB."""
    peak: float
    """Of matrix products in bf16, by the data sheet: what MFU is a share of."""
    bf16: float
    """Of matrix products, the best that was measured."""
    float8: float
    bandwidth: float
    """Of its memory."""
    link: float
    """To the other GPUs of its host, one way."""
    network: float
    """To other hosts, one way, of a machine with a network card for each GPU."""
    joined: int = 8
    """GPUs that the links join."""


# Memory is what torch reports as the total capacity: the least of what out-of-memory messages in public bug reports
# show, as in "a total capacity of 79.14 GiB", where A100 and H100 look alike. Less than the name says, because NVIDIA
# counts in 10^9 bytes and drivers keep some. By the data sheets: AMD Instinct MI300X 192, MI325X 256 and MI355X 288 GB;
# NVIDIA A100 80, H100 SXM 80 and H200 141 GB. A B200 has 180 or 192 GB by the source; the reports agree on 178.35 GiB.
#
# Measured matrix products: for NVIDIA and the MI355X the table "Maximum Achievable Matmul FLOPS" of Stas Bekman's
# Machine Learning Engineering, for MI300X and MI325X AMD's "Measuring Max-Achievable FLOPs, part 2". The A100 has no
# FP8, and for the MI355X no measurement of it was found: twice its bf16. The rest is what the vendors state.
GPUS = {
    "A100-80GB": Gpu(
        memory=79.14, peak=312e12, bf16=271.2e12, float8=271.2e12, bandwidth=2.0e12, link=300e9, network=25e9
    ),
    "H100-80GB": Gpu(
        memory=79.14, peak=989e12, bf16=794.5e12, float8=1402.6e12, bandwidth=3.35e12, link=450e9, network=50e9
    ),
    "H200": Gpu(
        memory=139.72, peak=989e12, bf16=794.5e12, float8=1453.4e12, bandwidth=4.8e12, link=450e9, network=50e9
    ),
    "B200": Gpu(
        memory=178.35, peak=2250e12, bf16=1745e12, float8=3432.5e12, bandwidth=8.0e12, link=900e9, network=50e9
    ),
    "MI300X": Gpu(memory=191.69, peak=1307e12, bf16=708e12, float8=1273e12, bandwidth=5.3e12, link=448e9, network=50e9),
    "MI325X": Gpu(memory=255.69, peak=1307e12, bf16=843e12, float8=1519e12, bandwidth=6.0e12, link=448e9, network=50e9),
    "MI355X": Gpu(
        memory=287.98, peak=2516e12, bf16=1565e12, float8=3130e12, bandwidth=8.0e12, link=537e9, network=50e9
    ),
}


def known(name: str) -> Gpu:
    """The GPU of this name; case does not matter.

    Raises ConfigError, with the nearest name, for one that is not in the table.
    """
    by_name = {each.lower(): each for each in GPUS}
    if name.lower() in by_name:
        return GPUS[by_name[name.lower()]]
    near = [each for each in by_name if name and each.startswith(name.lower())]
    near = near or difflib.get_close_matches(name.lower(), by_name, n=1, cutoff=0.4)
    hint = f"did you mean {by_name[near[0]]}?" if near else "another GPU's memory has to be compared by hand."
    raise ConfigError(f'monarch.target_gpu must be one of {", ".join(GPUS)}, got "{name}"; {hint}')


def capacity(name: str) -> int:
    """Bytes that torch can use on the GPU of this name. Raises ConfigError as ``known`` does."""
    return int(known(name).memory * 2**30)


USED = 0.75
"""What trainings reach of the best measured rate of matrix products, whose shapes and clocks are not a model's."""
ATTENTION = 0.5
"""The rate of FlashAttention and FlexAttention, forward and backward, to that of matrix products."""
LINE = 0.9
"""What large messages reach of a network's rate."""
MOVED = 0.8
"""What copies and collectives reach of a data sheet's bandwidth."""
TAKEN = 0.15
"""How much a collective slows down what is computed meanwhile, as a share of its own time."""

BACKWARD, FLOAT8, EAGER = 1.2, 3.0, 2.2
"""Memory traffic between matrix products, to that of a forward pass: of a backward pass, of casts to FP8 and, without a
compiler that puts operations together, of everything."""
LOGIT_BYTES, EAGER_LOGIT_BYTES = 16, 30
"""Traffic of a logit in the loss."""
OPTIMIZER_BYTES = 30
"""Traffic of a parameter in AdamW, whose states are fp32."""
TENSOR_MESSAGES = 10
"""Times that a block gathers or scatters its hidden states in tensor parallelism, in a forward and a backward pass."""
HIDDEN = 0.7
"""Share of these that does not show where they travel while parts of the products are computed."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Layout:
    """How a replica trains it."""

    ranks: int
    tensor: int = 1
    context: int = 1
    pipeline: int = 1
    stages: int = 1
    """On each pipeline rank."""
    expert: int = 1
    sequences: float
    """That go through the model at once."""
    seq_len: int
    passes: int = 1
    """Micro-batches of a step."""
    recomputed: float = 0.0
    """Share of the forward pass's products that the backward pass repeats; 1 for everything."""
    float8: bool = False
    compiled: bool = False
    hides_tensor: bool = False
    """Whether tensor parallelism's messages travel while parts of the products are computed."""
    resharded: bool = True
    """Whether FSDP gathers parameters anew for each pass."""
    once_a_host: bool = False
    """Whether a token is sent once to a host with several of its experts."""
    gathered_bytes: float = 2
    reduced_bytes: float = 4
    dispatched_bytes: float = 2

    @property
    def tokens(self) -> float:
        """Of a step, of the whole replica."""
        data = self.ranks / (self.tensor * self.context * self.pipeline)
        return self.sequences * self.seq_len * self.passes * data


def step(model: Costs, gpu: Gpu, layout: Layout) -> dict[str, float]:
    """Seconds of a step by what they are for; together they are its time."""
    tokens = layout.sequences * layout.seq_len / layout.context / layout.pipeline
    share = tokens / layout.tensor
    rate, every = USED * gpu.bf16, layout.recomputed >= 1
    blocks = USED * (gpu.float8 if layout.float8 else gpu.bf16)
    a_pass = {
        "matrix products": 2 * share * model.matrices * (3 + layout.recomputed) / blocks
        + 6 * share * model.vocabulary * model.hidden / rate,
        "attention": share * layout.seq_len * model.attention * (3.5 + every) / (ATTENTION * gpu.bf16),
        "memory traffic": share * _traffic(model, layout) / (MOVED * gpu.bandwidth),
        "tensor parallelism": _tensor(model, gpu, layout, tokens),
        "expert parallelism": _experts(model, gpu, layout, share),
    }
    computed = sum(a_pass.values())
    dense, experts = (model.parameters - model.experts) / layout.tensor, model.experts / layout.expert
    sharing = layout.ranks / layout.tensor / layout.pipeline
    held = (dense + experts) / layout.pipeline * (1 - 1 / sharing)
    # Ranks of a tensor-parallel group gather different parts at the same time.
    bandwidth = MOVED * gpu.link
    if layout.ranks > gpu.joined:
        bandwidth = min(bandwidth, LINE * gpu.network * max(1, gpu.joined // layout.tensor))
    once = 0.0
    if layout.resharded:
        sent = held * (2 * layout.gathered_bytes + layout.reduced_bytes) / bandwidth
        copied = held * 2 * (2 * layout.gathered_bytes + layout.reduced_bytes) / (MOVED * gpu.bandwidth)
        a_pass["FSDP"] = max(0.0, sent - 0.9 * computed) + TAKEN * sent + copied
    else:
        once = held * (layout.gathered_bytes + layout.reduced_bytes) / bandwidth / 2
    times = {name: seconds * layout.passes for name, seconds in a_pass.items()}
    times["FSDP"] = times.get("FSDP", 0.0) + once
    times["pipeline bubble"] = sum(a_pass.values()) * (layout.pipeline - 1) / layout.stages
    times["optimizer"] = OPTIMIZER_BYTES * model.parameters / layout.ranks / (MOVED * gpu.bandwidth)
    return {name: seconds for name, seconds in times.items() if seconds}


def exchange(model: Costs, gpu: Gpu, layout: Layout, replicas: int, sent_bytes: float = 4) -> float:
    """Seconds of an outer step: a ring of replicas reduces what each rank holds, and its optimizer moves that."""
    held = model.parameters / layout.ranks
    sent = 2 * (replicas - 1) / replicas * sent_bytes * held / (LINE * gpu.network)
    return sent + 2 * OPTIMIZER_BYTES * held / (MOVED * gpu.bandwidth)


def sensitivity(seconds: Callable[[Gpu], float], gpu: Gpu) -> dict[str, float]:
    """By how much of itself the speed grows with each rate of the hardware, for a little more of it.

    Args:
        seconds: what a step takes on a GPU.
    """
    more, base = 1.01, seconds(gpu)
    faster = {
        "matrix products": replace(gpu, bf16=gpu.bf16 * more, float8=gpu.float8 * more),
        "memory": replace(gpu, bandwidth=gpu.bandwidth * more),
        "links in a host": replace(gpu, link=gpu.link * more),
        "network": replace(gpu, network=gpu.network * more),
    }
    return {name: (base / seconds(each) - 1) / (more - 1) for name, each in faster.items()}


def _traffic(model: Costs, layout: Layout) -> float:
    """Bytes a token that operations between matrix products read and write."""
    passes = 1 + BACKWARD + (layout.recomputed > 0) + FLOAT8 * layout.float8
    logits = model.vocabulary * (LOGIT_BYTES if layout.compiled else EAGER_LOGIT_BYTES)
    return 2 * model.between * passes * (1 if layout.compiled else EAGER) + logits


def _tensor(model: Costs, gpu: Gpu, layout: Layout, tokens: float) -> float:
    others = (layout.tensor - 1) / layout.tensor
    sent = TENSOR_MESSAGES * 2 * model.layers * model.hidden * tokens * others
    return sent / (MOVED * gpu.link) * (1 - HIDDEN * layout.hides_tensor)


def _experts(model: Costs, gpu: Gpu, layout: Layout, share: float) -> float:
    """Tokens on their way to experts and back, forward and backward, in turn with what is computed."""
    if layout.expert == 1 or not model.dispatched:
        return 0.0
    sent = 4 * model.dispatched * layout.dispatched_bytes * share
    if layout.expert <= gpu.joined:
        return sent * (1 - 1 / layout.expert) / (0.7 * gpu.link)
    hosts = layout.expert / gpu.joined
    copies = hosts * (1 - (1 - 1 / hosts) ** model.top_k) / model.top_k if layout.once_a_host else 1.0
    return sent * copies * (1 - 1 / hosts) / (LINE * gpu.network)
