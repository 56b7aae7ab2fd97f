"""The rates outside a GPU that ``plan`` assumes, and their replacement by those in a report of ``check``."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, field, fields, replace
from pathlib import Path

from monarch_titan.errors import ConfigError
from monarch_titan.estimate.throughput import COPY_EFFICIENCY, GpuSpec, gpu_model


@dataclass(frozen=True, kw_only=True, slots=True)
class HardwareRates:
    """Bytes per second, or FLOPs per second for ``products``."""

    pinned: float = 25e9
    """Between a GPU and pinned host memory, while all GPUs of the host copy: half of what PCIe 5 allows."""
    gloo: float = 6e9
    """Sent by one rank over its 4 TCP connections to a peer."""
    healing: float = 1.75e9
    """Received by one rank over TCP, as measured on 2 cores. RDMA has not been measured."""
    disk: float = 1e9
    """Written by one host to the run's folder, while all hosts write."""
    hashing: float = 1.3e9
    """Compared with their SHA-256 by one rank, as measured on one core."""
    bucket: float = 0.25e9
    """Moved between one host and a bucket, as measured on one core without TLS."""
    interface: float | None = None
    """Sent by one host over TCP. Default: the rate of one GPU's network card."""
    products: float | None = None
    """Matrix products in bfloat16. This rate and the next two default to those of the GPU's model."""
    memory: float | None = None
    """Read plus written when a tensor is copied within a GPU's memory."""
    link: float | None = None
    """Transferred between two GPUs of a host."""
    measured: frozenset[str] = field(default_factory=frozenset)
    """The names of the rates that come from a report."""

    gpu: str | None = None
    """The model of the GPUs in the reports, if ``plan`` knows it."""

    def applied_to(self, gpu: GpuSpec) -> GpuSpec:
        """Return a GPU with the rates that were measured on it."""
        products = (self.products or gpu.bf16) / gpu.bf16
        return replace(
            gpu,
            bf16=products * gpu.bf16,
            float8=products * gpu.float8,
            bandwidth=self.memory / COPY_EFFICIENCY if self.memory else gpu.bandwidth,
            link=self.link / COPY_EFFICIENCY if self.link else gpu.link,
        )

    def with_measured(self, rates: dict[str, float]) -> HardwareRates:
        """Return new ``HardwareRates`` with these measured values. Names that ``plan`` has no use for are ignored."""
        used = {name: rate for name, rate in rates.items() if name in NAMES}
        return replace(self, **used, measured=self.measured | used.keys())  # type: ignore[arg-type]


NAMES = {each.name for each in fields(HardwareRates)} - {"measured", "gpu"}


def read_rates(reports: Iterable[Path]) -> HardwareRates:
    """Return the rates of reports, of which later ones win. Raises ConfigError."""
    rates = HardwareRates()
    rule = "--rates must be a report of monarch-titan check with measured rates"
    for path in reports:
        try:
            report = json.loads(path.read_bytes())
            found = report["rates"]
            valid = NAMES & found.keys() and all(type(n) in (int, float) and 1 <= n < 1e20 for n in found.values())
            gpus = [each["figures"] for each in report.get("findings", []) if each["subject"].startswith("GPU ")]
            gpu = next((gpu_model(each["name"], each["memory"]) for each in gpus if "name" in each), None)
        except OSError as error:
            raise ConfigError(f"{rule}, got {str(path)!r}: {error.strerror}.") from error
        except (ValueError, KeyError, TypeError, AttributeError):
            found = {}
            valid = False
            gpu = None
        if not valid:
            raise ConfigError(f"{rule}, got {str(path)!r}.")
        rates = replace(rates.with_measured(found), gpu=gpu or rates.gpu)
    return rates
