"""The supported releases of TorchTitan. CONTRIBUTING.md says how to add one.

setup.py and the Makefile read this file by its path before anything is installed, so it imports only Python's modules.
"""

import pkgutil
import re
from collections.abc import Mapping
from typing import NamedTuple


class TitanRelease(NamedTuple):
    """A minor release of TorchTitan."""

    version: str
    """The one that is tested."""
    adapter: str
    """Its folder in ``titan``."""
    oldest_torch: str
    """TorchTitan does not declare it."""
    tested_torch: str
    weights: int
    """The layout of its checkpoints: the first minor version with these names and shapes."""
    needs: str = ""
    """The newest name that it takes from torch. A vendor's build between two releases may lack it."""
    moved_options: Mapping[str, str] = {}
    """Path in the previous release -> path in this one. An adapter's first release has its translation as code."""
    moved_names: Mapping[str, str] = {}
    """The same for classes, functions and attributes, by their dotted names below ``torchtitan``."""

    @property
    def minor(self) -> int:
        """The number that checkpoints record."""
        return int(self.version.split(".")[1])

    @property
    def name(self) -> str:
        return f"TorchTitan 0.{self.minor}"

    @property
    def pip_line(self) -> str:
        return f"pip install 'torchtitan=={self.version}'"

    def runs_on(self, torch: str) -> bool:
        """Return whether the installed torch, of this version, is new enough. It may import torch.

        A vendor's 2.15.0a0 is some state between 2.14 and 2.15, so it has to show what it has.
        """
        own, oldest = _major_and_minor(torch), _major_and_minor(self.oldest_torch)
        is_vendors = not re.fullmatch(r"[\d.]+", torch)
        return own > oldest or (own == oldest and not (is_vendors and self.needs and lacks(self.needs)))


RELEASES = (
    TitanRelease(version="0.3.0", adapter="v3", oldest_torch="2.13", tested_torch="2.13.0", weights=3),
    TitanRelease(
        version="0.4.0",
        adapter="v4",
        oldest_torch="2.15",
        tested_torch="2.16.0",
        weights=4,
        needs="torch.distributed.pipelining.analyze_pipeline_activation_liveness",
    ),
    TitanRelease(
        version="0.5.0",
        adapter="v4",
        oldest_torch="2.16",
        tested_torch="2.16.0",
        weights=4,
        needs="torch.optim.preserve_state_dtype_on_load",
        moved_options={
            "training.max_context_length": "model.max_context_length",
            "training.dtype": "precision.dtype",
            "training.mixed_precision_param": "precision.param_dtype",
            "training.mixed_precision_reduce": "precision.reduce_dtype",
            "training.enable_cpu_offload": "parallelism.fsdp_enable_cpu_offloading",
            "training.disable_cuda_graphs": "training.disable_accelerator_graphs",
            "training.cuda_graph_per_microbatch_group": "training.accelerator_graph_per_microbatch_group",
            "optim.enable_cuda_graph": "optim.enable_accelerator_graph",
            "model.local_compile_regions": "model.local_compile.regions",
            "profiler.enable_profiling": "profiler.trace.enable",
            "profiler.save_traces_folder": "profiler.trace.save_folder",
            "profiler.profile_freq": "profiler.trace.freq",
            "profiler.profiler_warmup": "profiler.trace.warmup",
            "profiler.profiler_active": "profiler.trace.active",
            "profiler.profiler_repeat": "profiler.trace.repeat",
            "profiler.profiler_skip_first": "profiler.trace.skip_first",
            "profiler.profiler_skip_first_wait": "profiler.trace.skip_first_wait",
            "profiler.cuspy.trace_format": "profiler.trace.trace_format",
            "profiler.cuspy.enable_cuda_sync_events": "profiler.trace.enable_cuda_sync_events",
            "profiler.cuspy.enable_environment_counters": "profiler.trace.enable_environment_counters",
            "profiler.cuspy.enable_graph_dependencies": "profiler.trace.enable_graph_dependencies",
            "profiler.cuspy.performance_metrics": "profiler.trace.performance_metrics",
            "profiler.cuspy.pm_sampling_interval_ms": "profiler.trace.pm_sampling_interval_ms",
            "profiler.cuspy.pm_lookback_window_ms": "profiler.trace.pm_lookback_window_ms",
            "profiler.enable_memory_snapshot": "profiler.memory_snapshot.enable",
            "profiler.save_memory_snapshot_folder": "profiler.memory_snapshot.save_folder",
            "profiler.memory_snapshot_freq": "profiler.memory_snapshot.freq",
            "profiler.memory_snapshot_max_entries": "profiler.memory_snapshot.max_entries",
        },
        moved_names={
            "config.transform.QuantizationConverter": "config.Configurable",
            "config.transform.MXFP8LinearConverter": "config.transform.MXFP8LinearTransform",
            "config.transform.MXFP8GroupedLinearConverter": "config.transform.MXFP8GroupedLinearTransform",
            "config.transform.NVFP4LinearConverter": "config.transform.NVFP4LinearTransform",
            "config.transform.NVFP4GroupedLinearConverter": "config.transform.NVFP4GroupedLinearTransform",
            "models.deepseek_v3.mtp.get_mtp_token_counts": "models.common.mtp.get_mtp_token_counts",
            "models.common.activation.ClampedSwiGLU.swiglu_limit": "models.common.activation.ClampedSwiGLU.limit",
            "observability.metrics.MetricsProcessor.time_last_log": (
                "observability.metrics.MetricsProcessor._window_start"
            ),
        },
    ),
)
"""From the oldest to the newest."""

BY_MINOR = {release.minor: release for release in RELEASES}

DEFAULT = BY_MINOR[4]
"""The newest release that pip installs with its own pins. The demo, the tests and the benchmarks use it."""


def lacks(name: str) -> bool:
    """Return whether the installed torch surely lacks a dotted name."""
    try:
        pkgutil.resolve_name(name)
    except AttributeError:
        return True
    except (ImportError, OSError):  # as on a host that builds an image, and has no driver
        pass
    return False


def newest_for(torch: str | None) -> TitanRelease:
    """Return the newest release that runs on a version of torch, or on any. If none does, return the oldest."""
    return next((each for each in reversed(RELEASES) if torch is None or each.runs_on(torch)), RELEASES[0])


def titan_requirement(torch: str | None = None) -> str:
    """Return the requirement with which pip chooses a tested TorchTitan for a version of torch, or for any."""
    return f"torchtitan>={RELEASES[0].version},<={newest_for(torch).version}"


def torch_requirement() -> str:
    """Return the range of torch outside of which commands warn.

    Vendors build torch between its releases, and call that an "a0" of the next one. These bounds admit it, and name no
    pre-release, because pip would then choose nightlies.
    """
    major, oldest = _major_and_minor(RELEASES[0].oldest_torch)
    following = f"{major}.{_major_and_minor(RELEASES[-1].tested_torch)[1] + 1}"
    return f"torch>{major}.{oldest - 1}.99,<={following},!={following}"


def _major_and_minor(version: str) -> tuple[int, int]:
    major, minor = re.findall(r"\d+", version)[:2]
    return int(major), int(minor)
