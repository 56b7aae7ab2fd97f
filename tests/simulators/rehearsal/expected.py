"""What the rehearsals of two recipes at full size must find, on either TorchTitan."""

from __future__ import annotations

import pytest

from tests.simulators.rehearsal import rehearse

WAITS = {"outer step": 30, "copy": 7, "checkpoint": 120}
"""The most times that the host may wait for the device. A split attention weight takes one."""

KERNELS = 22
"""The most launches of an outer step for each parameter tensor."""


def agrees_with_the_estimates(counts):
    parts, estimate, parameters = counts["parts"], counts["estimate"], counts["parameters"]
    outer = parts["outer step"]
    assert max(part["peak"] for part in parts.values()) == pytest.approx(estimate["peak"], rel=0.05)
    assert outer["collectives"] == estimate["collectives"] + 3, "the ranks also merge requests, norms and figures"
    assert outer["sent"] == pytest.approx(estimate["sent"], rel=0.001)
    assert outer["traffic"] == pytest.approx(estimate["traffic"], rel=0.05)
    assert outer["kernels"] < KERNELS * counts["tensors"]
    assert parts["copy"]["to_host"] == pytest.approx(estimate["changing"], rel=0.001)
    assert counts["written"] == pytest.approx(estimate["written"], rel=0.05)
    assert counts["slots"] <= 1.15 * estimate["slots"]
    assert estimate["changing"] == pytest.approx(12 * parameters, rel=0.01)
    assert counts["monitor"] == "0"
    assert parts["checkpoint"]["to_host"] == pytest.approx(estimate["snapshot"], rel=0.03)
    assert outer["to_host"] + parts["step"]["to_host"] < 1e6
    assert {name: max(parts[name]["waits"], limit) for name, limit in WAITS.items()} == WAITS


def llama_8b():
    counts, plain = rehearse("llama3_8b_diloco"), rehearse("llama3_8b_diloco", plain=True)
    agrees_with_the_estimates(counts)
    assert counts["parameters"] == pytest.approx(8.03e9 / 8, rel=0.001)
    assert counts["parts"]["outer step"]["kernels"] == pytest.approx(counts["estimate"]["kernels"], rel=0.1)
    assert counts["parts"]["outer step"]["sent"] == pytest.approx(6.027e9, rel=0.001)
    outer_state = counts["estimate"]["items"]["outer state"]
    assert counts["parts"]["step"]["peak"] - plain["parts"]["step"]["peak"] == pytest.approx(outer_state, rel=0.01)
    for name in ("collectives", "sent", "waits"):
        assert counts["parts"]["step"][name] == plain["parts"]["step"][name], name


def synchronous_llama_8b(*, float8=False):
    options = "fault_tolerance.semi_sync_method=none", f"float8_comm.between_replicas={float8}"
    counts = rehearse("llama3_8b_diloco", *options)
    plain = rehearse("llama3_8b_diloco", plain=True)["parts"]["step"]
    estimate = counts["estimate"]
    step = counts["parts"]["step"]
    rest = counts["parts"]["outer step"]
    added = {name: step[name] + rest[name] - plain[name] for name in ("collectives", "sent", "traffic")}
    assert added["collectives"] == estimate["collectives"] + 2, "the ranks also merge requests and figures"
    assert added["sent"] == pytest.approx(estimate["sent"], rel=0.001)
    assert added["traffic"] == pytest.approx(estimate["traffic"], rel=0.05)
    assert rest["sent"] < 0.1 * added["sent"]
    assert step["waits"] == plain["waits"]
    assert rest["waits"] <= 6
    assert rest["kernels"] == pytest.approx(estimate["kernels"], rel=0.1)
    assert float8 or rest["kernels"] <= 300
    assert float8 or added["traffic"] / (4 * counts["parameters"]) < 12.05, "passes over the rank's float32 gradients"
    assert step["peak"] == pytest.approx(plain["peak"], rel=0.01)
    assert step["peak"] == pytest.approx(estimate["peak"], rel=0.05)


def full_gpus(recipe, *options, layers=0):
    """A job whose shards fill an H100 needs no more of it with replicas, and no more of the host."""
    options += ("monarch.target_gpu=H100-80GB",)
    counts = rehearse(recipe, *options, layers=layers, steps=5)
    outer, parameters, estimate = counts["parts"]["outer step"], counts["parameters"], counts["estimate"]
    assert counts["peak"] <= 1.01 * rehearse(recipe, *options, layers=layers, plain=True)["peak"]
    assert counts["peak"] == pytest.approx(estimate["peak"], rel=0.05)
    assert counts["slots"] <= 1.01 * estimate["slots"]
    assert outer["waits"] <= 30
    assert outer["to_host"] + outer["from_host"] <= 20.001 * parameters
    assert not estimate["streamed"] or outer["to_host"] + outer["from_host"] == pytest.approx(
        estimate["streamed"], rel=0.001
    )


def host_of(recipe, host_bytes, *options, layers=0):
    """The host's peak is that of ``validate``. Returns the peaks in bytes per parameter."""
    counts = rehearse(recipe, *options, layers=layers, host_bytes=host_bytes, failures=True)
    assert max(counts["host"].values()) == pytest.approx(counts["estimate"]["host_peak"], rel=0.1)
    assert counts["warnings"] == counts["estimate"]["host_warnings"] == []
    return {name: round(size / 8 / counts["parameters"]) for name, size in counts["host"].items()}


def allocator_needs_no_more(recipe, *options):
    """Over three windows, on a GPU that is too full for the outer state."""
    ours = rehearse(recipe, *options, failures=True, allocator=True)["allocator"]
    if ours is None:
        pytest.skip("needs a CUDA build of torch")
    plain = rehearse(recipe, *options, plain=True, steps=6, allocator=True)["allocator"]
    assert ours["smallest"] <= 1.03 * plain["smallest"] and ours["reserved"]


def checkpoints_without_copies():
    """The memory of the snapshot stays pinned for the next checkpoint."""
    counts = rehearse("llama3_8b_diloco", "monarch.recovery.copy_interval=0", layers=2)
    assert counts["slots"] == pytest.approx(counts["estimate"]["snapshot"], rel=0.01)
    assert counts["parts"]["copy"]["waits"] == counts["parts"]["copy"]["collectives"] == 0


def deepseek_671b(layers=0):
    counts = rehearse("deepseek_v3_671b_float8_1024", layers=layers, host_bytes=4e12)  # with room for copies
    agrees_with_the_estimates(counts)
    assert counts["parts"]["outer step"]["collectives"] < 300
    assert layers or counts["parameters"] == pytest.approx(671e9 / 128, rel=0.005)


def orthogonalized(recipe, layers=0):
    """The option leaves the peak as it is, and ``plan`` counts its work."""
    counts = rehearse(recipe, "fault_tolerance.outer_optimizer.orthogonalize=true", layers=layers)
    without = rehearse(recipe, layers=layers)
    estimate = counts["estimate"]["orthogonalizing"]
    added = {
        name: count - without["parts"]["outer step"][name] for name, count in counts["parts"]["outer step"].items()
    }
    assert counts["peak"] == pytest.approx(without["peak"], rel=0.001)
    assert added["peak"] <= estimate["memory"]
    assert added["flops"] == pytest.approx(estimate["flops"], rel=0.01)
    assert added["sent"] == pytest.approx(estimate["sent"], rel=0.15)
    assert added["waits"] == 1
