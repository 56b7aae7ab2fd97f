"""What each scheduler is asked for, by its own names: the sections below ``[monarch]`` of that name."""

from __future__ import annotations

from dataclasses import dataclass, field

from monarch_titan.released import OldNames


@dataclass(kw_only=True, slots=True)
class Slurm:
    """What ``sbatch`` is asked for, once for each replica and spare; an empty option is left to the cluster."""

    partition: str = ""
    account: str = ""
    qos: str = ""
    time: str = ""
    constraint: str = ""
    gres: str = ""
    """Such as ``gpu:8``; exclusive nodes come with all that they have."""

    exclusive: bool = True
    """Whether a replica has its nodes to itself, with all their cores and memory. Without it, ask for enough of them in
    ``arguments``."""

    arguments: list[str] = field(default_factory=list)
    """All else, as ``["--reservation=mine"]``."""

    setup: str = ""
    """Shell lines that each job begins with, such as ``module load rocm``."""


@dataclass(kw_only=True, slots=True)
class Ssh:
    """Machines without a scheduler."""

    names: list[str] = field(default_factory=list)
    """Of those to reach by ssh, each for one replica or spare at a time. Without any, the run prints the command that
    joins a machine to it."""

    ssh: list[str] = field(default_factory=lambda: ["ssh", "-o", "BatchMode=yes"])
    """What runs a command on the host whose name follows."""


Hosts = Ssh  # the released name


@dataclass(kw_only=True, slots=True)
class Kubernetes(metaclass=OldNames):
    """The pods of each replica and spare."""

    SECTION = "monarch.kubernetes"

    namespace: str = "default"

    image: str = ""
    """With this package in it."""

    resources: dict[str, str] = field(default_factory=dict)
    """Limits of each pod, such as ``{"amd.com/gpu" = "8"}``."""

    kueue_queue: str = ""
    """Of Kueue, which then decides when a replica gets its pods."""

    pvc: str = ""
    """PersistentVolumeClaim that all pods have at ``mount``: for the run's folder, the data and the tokenizer."""

    mount: str = "/runs"

    storage: str = ""
    """Size of the claim that ``monarch-titan manifests`` makes, such as ``2Ti``; without it the claim is there already."""

    template: str = ""
    """YAML file with a pod template for all else: environment, tolerations, other volumes. Its first container is
    ours."""


@dataclass(kw_only=True, slots=True)
class SkyPilot:
    """The clusters of each replica and spare, by the names of SkyPilot's own tasks."""

    infra: str = ""
    """Such as ``aws/us-east-1`` or ``k8s``; by default whatever is cheapest."""

    accelerators: str = ""
    """Of each node, such as ``MI300X:8``."""

    spot: bool = False
    """Whether machines may be taken away again, for less money."""

    image: str = ""
    """With this package in it, as ``docker:ours/monarch-titan:1``."""

    task: str = ""
    """YAML file with a task for all else, such as ``setup``, ``volumes`` and ``file_mounts``."""


@dataclass(kw_only=True, slots=True)
class Tls:
    """What encrypts the controller's orders to the hosts of a cluster: files in PEM format, which all hosts see under
    the same path."""

    cert: str = ""
    """Certificate for all addresses of the run's hosts, the controller's included."""

    key: str = ""
    """Its private key."""

    ca: str = ""
    """Certificate of who has signed it; nobody without one from there is listened to."""
