"""Where a run is told of besides its own folder: the sections ``[monarch.telemetry]`` and ``[monarch.tracker]``.

The ``[torchtitan]``, ``[fault_tolerance]``, ``[float8_comm]`` and ``[monarch]`` sections.

Plain dataclasses, so that the controller and the views read them without loading torch. Every field can be set in
TOML, as ``section.field=value`` on the command line of ``monarch-titan``, and as ``--section.field value`` on
TorchTitan's own.

Which paths of ``[float8_comm]`` have nothing to carry in a configuration.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal

from monarch_titan.control.faults import Faults
from monarch_titan.control.recovery import RecoveryPolicy
from monarch_titan.options.schedulers import Kubernetes, SkyPilot, Slurm, Ssh, Tls
from monarch_titan.released import OldNames


@dataclass(kw_only=True, slots=True)
class Telemetry:
    """For those who operate the machines."""

    prometheus: str = ""
    """Address at which Prometheus finds the run's metrics, such as ``127.0.0.1:9400``; none by default."""

    opentelemetry: bool = False
    """Send a span for each outer step and each recovery to where the variables ``OTEL_EXPORTER_OTLP_*`` say."""


@dataclass(kw_only=True, slots=True)
class Tracker:
    """For those who compare runs. Which trackers there are is ``metrics.enable_tensorboard`` and
    ``metrics.enable_wandb``."""

    replicas: bool = False
    """Whether each replica has a run of its own there, too, beside that of the whole."""


DAY = 86_400


@dataclass(kw_only=True, slots=True)
class Base:
    """The configuration that everything else is laid over."""

    module: str = ""
    """TorchTitan's ``--module``: a model's short name, such as ``llama3``, or any importable package."""

    config: str = ""
    """TorchTitan's ``--config``: the function there that returns the configuration."""

    flavor: str = ""
    """Size of the model, such as ``8B``, in place of the one in ``config``. Without ``config``, TorchTitan's own
    defaults surround it."""

    attn_backend: str = ""
    """Attention kernel of ``flavor``: ``flex`` or ``varlen``; the module's own choice unless it is given."""

    moe_comm_backend: str = ""
    """How tokens reach the experts of ``flavor``: ``standard``, ``deepep`` or ``hybridep``; the module's own choice
    unless it is given."""

    converters: dict[str, dict[str, Any]] = field(default_factory=dict)
    """TorchTitan's low-precision layers, a table each: ``float8_linear``, ``float8_grouped_experts``,
    ``mxfp8_linear``, ``mxfp8_grouped_experts``, ``nvfp4_linear``, with TorchTitan's options and ``enable``."""


@dataclass(kw_only=True, slots=True)
class OuterOptimizer:
    """What moves the global parameters of ``diloco``: SGD, whose defaults here are DiLoCo's, or one of your own."""

    lr: float = 0.7
    momentum: float = 0.9
    """Without any, the outer state is half as large."""

    nesterov: bool = True
    """False by default where ``momentum`` is 0."""

    optimizer: str = ""
    """Import path of another, such as ``torch.optim.AdamW`` or a class of your own. It gets ``lr`` and ``options``; the
    other two are SGD's."""

    options: dict[str, Any] = field(default_factory=dict)
    """Keyword arguments of ``optimizer``."""


@dataclass(kw_only=True, slots=True)
class FaultTolerance:
    """How replicas are kept equal. Names are those of TorchTitan's TorchFT experiment."""

    enable: bool = True
    """Whether TorchFT joins the replicas. False is for one replica only: it then trains as plain TorchTitan."""

    semi_sync_method: Literal["none", "local_sgd", "diloco"] = "diloco"
    """``none`` all-reduces the gradients of every step, ``local_sgd`` averages parameters and ``diloco`` averages
    pseudo-gradients every ``sync_steps`` steps (https://arxiv.org/abs/2311.08105)."""

    sync_steps: int = 20
    """Inner steps between two outer steps of the same parameters. The default becomes the next number that fits
    ``num_fragments`` and ``fragment_sync_delay``."""

    num_fragments: int = 1
    """Parts of the model that ``diloco`` synchronises in turn, one every ``sync_steps / num_fragments`` steps
    (https://arxiv.org/abs/2501.18512)."""

    fragment_update_alpha: float = 0.0
    """How much of a replica's own parameters is left after an outer step of ``diloco``: it goes on from
    ``(1 - alpha) * global + alpha * own``."""

    fragment_sync_delay: int = 0
    """Inner steps between sending a fragment's pseudo-gradient and the outer step of ``diloco`` that it is for: it
    travels while the replica trains. Of what is learned in these steps ``fragment_update_alpha`` is left."""

    outer_optimizer: OuterOptimizer = field(default_factory=OuterOptimizer)

    process_group: Literal["auto", "gloo", "nccl"] = "auto"
    """Backend across replicas: ``auto`` is nccl (RCCL on AMD) with an accelerator and torch 2.13 or 2.14. It is gloo
    without an accelerator, with offloaded parameters, with ``replicas_per_region``, and with torch 2.15 or newer, whose
    NCCL backend was not tried between replicas that fail."""

    replicas_per_region: int = 0
    """Replicas that are near each other, where not all are: the first so many, the next so many and so on. With
    ``float8_comm.between_replicas`` each region sums before regions exchange, over gloo, and so many times less crosses the
    lines between them."""

    process_group_timeout_ms: int = 30_000
    """Longest wait of a collective across replicas and of a state transfer between peers; a commit vote may take three
    times as long."""

    @property
    def interval(self) -> int:
        """Inner steps between two exchanges of the replicas; at least 1, even before the options are checked."""
        return 1 if self.semi_sync_method == "none" else max(1, self.sync_steps // max(1, self.num_fragments))


@dataclass(kw_only=True, slots=True)
class Float8Comm(metaclass=OldNames):
    """One byte an element where tensors cross a wire, with a scale for every 128. Every path is off by default."""

    SECTION = "float8_comm"

    all_gather: bool = False
    """Parameters that FSDP gathers inside a replica."""

    reduce_scatter: bool = False
    """Gradients that FSDP reduces inside a replica."""

    between_replicas: bool = False
    """What replicas exchange: the pseudo-gradients of outer steps, or the gradients of every step where
    ``fault_tolerance.semi_sync_method`` is ``none``."""

    expert_dispatch: bool = False
    """Tokens on their way to experts on other ranks. Their way back stays in bfloat16."""

    format: Literal["e4m3", "int8"] = "e4m3"
    """``int8`` is more accurate at as many bytes; ``e4m3`` keeps small values next to large ones."""

    error_feedback: bool = True
    """Whether replicas add what the last exchange lost to the next one: 4 bytes a parameter of a fragment."""

    min_numel: int = 65_536
    """Smaller messages stay as they are: their time is latency."""

    skip: list[str] = field(default_factory=lambda: ["tok_embeddings", "lm_head", "norm", "router"])
    """Modules, by any part of their name, whose parameters and gradients FSDP exchanges as they are."""


@dataclass(kw_only=True, slots=True)
class Lighthouse:
    """TorchFT's quorum server."""

    heartbeat_timeout_ms: int = 1_000
    """A replica that is silent for longer is left out of the next quorum. Survivors wait this long for a peer that
    died without a trace; shorter is riskier on a machine that is busy enough to delay heartbeats."""

    join_timeout_ms: int | None = None
    """How long a quorum waits for replicas that are alive but have not asked yet, counted from the first that asked.
    That can be a healed one, a whole window before the others: the default is nine tenths of
    ``monarch.quorum_timeout_seconds``. 60000 stands for it too: the former default, which old ``config.toml`` have."""

    quorum_tick_ms: int = 100
    """How often the lighthouse looks whether a quorum is complete."""


@dataclass(kw_only=True, slots=True)
class Monarch(metaclass=OldNames):
    """How replicas are launched, watched and relaunched."""

    SECTION = "monarch"

    description: str = ""
    """What the run is for, in a sentence; kept in ``config.toml``."""

    scheduler: Literal["local", "slurm", "ssh", "kubernetes", "skypilot"] = "local"
    """Where replicas run: on this machine, as jobs of ``slurm`` or ``kubernetes``, on clusters of ``skypilot``, or on
    ``ssh`` hosts without a scheduler."""

    controller_address: str | None = None
    """Address at which the hosts of a cluster reach this machine; by default that of its default route."""

    target_gpu: str | None = None
    """Accelerator of the job, such as ``MI325X``, for what ``validate`` says about memory. Nothing else reads it."""

    num_replicas: int = 1
    """Replicas of the model, each with its own processes."""

    min_replicas: int | None = None
    """Replicas that must live for the run to go on and that a quorum needs. The default is a majority of
    ``num_replicas``, or of what the run has been scaled to, so that no minority ever trains a model of its own."""

    global_batch: Literal["elastic", "fixed"] = "elastic"
    """What becomes of the batch of all replicas together while some are away: ``elastic`` is smaller by theirs, for
    ``fixed`` the others take more micro-batches a step from their own shards, as many in all as ``num_replicas``
    would. An outer step weighs replicas alike, an average of gradients by micro-batches."""

    shard_validation: bool = False
    """Whether replicas divide the validation data among them, so that each takes as many times less. ``validator.freq``
    is then a multiple of ``fault_tolerance.sync_steps``: after an outer step all have the same parameters."""

    spares: int = 0
    """Hot spares: as many processes as a replica has, each, that have built the model and wait. One takes the place of
    a replica that fails and goes on with its data; the next is launched then. A spare needs ``procs_per_host`` devices
    and a replica's memory more."""

    max_replicas: int | None = None
    """The most replicas that ``monarch-titan scale`` may give a run, ``num_replicas`` by default. The data is divided
    into as many shards; those of replicas that are not there are read by the others."""

    hosts_per_replica: int = 1
    """Hosts that one replica spans."""

    procs_per_host: int = 1
    """Trainer processes a host, one an accelerator. A file that does not say gets as many as its degrees of parallelism
    need, one without any."""

    host_check: Literal["quick", "none"] = "quick"
    """What is looked at on each host of a cluster before a replica trains there: ``quick`` finds in some seconds
    whether one of its accelerators computes wrongly or more slowly than the others, and other hosts are asked for."""

    fork_server: bool | None = None
    """Fork trainers from one preloaded process instead of starting each from nothing: seconds instead of tens of
    seconds, half of the memory. By default it is tried: it cannot be done where importing the libraries touches an
    accelerator, whose driver does not survive a fork, and then ``controller.log`` says so."""

    compare_replicas: Literal["end", "outer_step"] = "end"
    """When replicas are compared bit for bit: before the run is called a success, or also after every outer step."""

    log_megabytes: int = 100
    """Length at which the log of a rank is begun anew. Two older parts are kept, ``rank_0.log.1`` and ``.2``."""

    quorum_timeout_seconds: int = DAY
    """Longest wait for a quorum, which takes as long as the peers of a healed replica train their window; ``recovery``
    finds what does not get on. 600 stands for the default too: the former one, which old ``config.toml`` have."""

    callbacks: list[str] = field(default_factory=list)
    """Your own code in the training loop: classes derived from ``monarch_titan.Callback``, by their import path."""

    callback_options: dict[str, dict[str, Any]] = field(default_factory=dict)
    """Keyword arguments of callbacks, a table for each by the name of its class."""

    slurm: Slurm = field(default_factory=Slurm)
    kubernetes: Kubernetes = field(default_factory=Kubernetes)
    skypilot: SkyPilot = field(default_factory=SkyPilot)
    ssh: Ssh = field(default_factory=Ssh)
    tls: Tls = field(default_factory=Tls)
    lighthouse: Lighthouse = field(default_factory=Lighthouse)
    recovery: RecoveryPolicy = field(default_factory=RecoveryPolicy)
    faults: Faults = field(default_factory=Faults)
    telemetry: Telemetry = field(default_factory=Telemetry)
    tracker: Tracker = field(default_factory=Tracker)

    @property
    def ranks_per_replica(self) -> int:
        return self.hosts_per_replica * self.procs_per_host

    @property
    def live_replicas_needed(self) -> int:
        """``min_replicas`` with its default filled in: a majority."""
        return self.replicas_needed(self.num_replicas)

    def replicas_needed(self, replicas: int) -> int:
        """How many must live of so many."""
        return replicas // 2 + 1 if self.min_replicas is None else self.min_replicas

    @property
    def join_timeout_ms(self) -> int:
        """``lighthouse.join_timeout_ms`` with its default filled in."""
        given = self.lighthouse.join_timeout_ms
        return self.longest_quorum_seconds * 900 if given in (None, 60_000) else given

    @property
    def longest_quorum_seconds(self) -> int:
        """``quorum_timeout_seconds``, where the former default stands for today's."""
        return DAY if self.quorum_timeout_seconds == 600 else self.quorum_timeout_seconds

    @property
    def shards(self) -> int:
        """Parts that the data is divided into, one for each replica that there can be."""
        return self.num_replicas if self.max_replicas is None else self.max_replicas


SECTIONS = {"torchtitan": Base, "fault_tolerance": FaultTolerance, "float8_comm": Float8Comm, "monarch": Monarch}
"""The sections that this package adds to TorchTitan's."""
