"""The ramp of the outer momentum, and the notes on settings that raise the loss."""

from __future__ import annotations

import pytest
import torch
import torch.distributed.checkpoint as dcp

from monarch_titan import load
from monarch_titan.config.option_warnings import notes
from monarch_titan.config.writer import to_toml
from monarch_titan.diloco.outer_optimizer import ramped_momentum
from monarch_titan.options.sections import FaultTolerance, OuterOptimizer
from tests.support import outer_steps
from tests.support.float8_exchange import same
from tests.support.outer_steps import replicas

OUTER = "fault_tolerance.outer_optimizer"


def train(group, steps, total):
    """Take inner steps in which replica r subtracts (r + 1) / 10 from its parameters."""
    for step in steps:
        for replica in group:
            replica.progress, replica.at_end = (step, total), step == total
            for parameter in replica.model.parameters():
                parameter.detach().sub_((replica.rank + 1) / 10)
        group[0].manager.peers.together([replica.end_step for replica in group])


@pytest.mark.parametrize(
    ("step", "momentum"),
    [(20, 1 / 6), (100, 0.5), (900, 0.9), (50_000, 0.9), (99_100, 0.9), (99_900, 0.5), (100_000, 0), (100_010, 0)],
)
@pytest.mark.parametrize("fragments", [1, 4])
def test_ramp_changes_only_the_ends_of_a_long_run(step, momentum, fragments):
    assert ramped_momentum(FaultTolerance(num_fragments=fragments), step, 100_000) == pytest.approx(momentum)


@pytest.mark.parametrize(
    "options",
    [
        {"semi_sync_method": "local_sgd"},
        {"outer_optimizer": OuterOptimizer(ramp_momentum=False)},
        {"outer_optimizer": OuterOptimizer(momentum=0.0, nesterov=False)},
        {"outer_optimizer": OuterOptimizer(optimizer="torch.optim.SGD", options={"momentum": 0.5})},
    ],
)
def test_other_optimizers_have_no_ramp(options):
    assert ramped_momentum(FaultTolerance(**options), 20, 100) is None


def test_outer_steps_follow_the_ramp():
    pair = replicas(2, sync_steps=3, ramp=True)
    train(pair, range(1, 10), total=9)
    # Each pseudo-gradient is 0.45. The momentum is 1/6, 1/6 and 0, so the velocity is 0.45 and then 0.525.
    torch.testing.assert_close(pair[0].values(), [[1 - 0.7 * (3 * 0.45 + 0.45 / 6 + 0.525 / 6)]])
    same(pair)


def test_replicas_that_stop_at_different_steps_use_the_same_momentum():
    pair = replicas(2, sync_steps=10, ramp=True)
    train(pair, range(1, 11), total=100)
    for replica, steps in zip(pair, (2, 7), strict=True):
        replica.train(0.1 * steps)
        replica.sync.count_steps(steps, trained=True)
        replica.progress = 10 + steps, 100
        replica.sync.cut_window()
    pair[0].manager.peers.together([replica.outer_steps for replica in pair])
    assert [replica.sync.fragments[0].state.optimizer.param_groups[0]["momentum"] for replica in pair] == [2 / 7] * 2
    same(pair)


@pytest.mark.parametrize("saved", [4, 20, 36])
def test_continued_run_follows_the_same_ramp(tmp_path, saved):
    whole, continued = replicas(2, sync_steps=4, ramp=True), replicas(2, sync_steps=4, ramp=True)
    train(whole, range(1, saved + 1), total=42)
    dcp.save({"sync": whole[0].sync.stored.state_dict()}, checkpoint_id=tmp_path, no_dist=True)
    for replica in continued:
        outer_steps.load(replica, tmp_path)
        replica.model.load_state_dict(whole[0].model.state_dict())
    for pair in (whole, continued):
        train(pair, range(saved + 1, 43), total=42)
    same(whole + continued)


@pytest.mark.parametrize(
    ("options", "ramps"),
    [("", True), ("lr=0.5", True), ("momentum=0.9", False), ("momentum=0.8 ramp_momentum=true", True)],
)
def test_a_named_momentum_is_constant(tmp_path, options, ramps):
    config = load("llama3_debug", *(f"{OUTER}.{option}" for option in options.split()))
    (stored := tmp_path / "config.toml").write_text(to_toml(config), encoding="utf-8")
    assert [each.fault_tolerance.outer_optimizer.ramp_momentum for each in (config, load(stored))] == [ramps] * 2


def test_stored_configuration_without_the_option_keeps_its_constant_momentum(tmp_path):
    text = to_toml(load("llama3_debug")).replace("ramp_momentum = true\n", "")
    (stored := tmp_path / "config.toml").write_text(text, encoding="utf-8")
    assert not load(stored).fault_tolerance.outer_optimizer.ramp_momentum


@pytest.mark.parametrize(("sync_steps", "momentum"), [(5, 0.5), (10, 0.8), (15, 0.9), (500, 0.9)])
def test_short_windows_have_less_momentum(sync_steps, momentum):
    assert ramped_momentum(FaultTolerance(sync_steps=sync_steps), 50_000, 100_000) == pytest.approx(momentum)


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ("", ""),
        ("sync_steps=5 fragment_sync_delay=2", ""),
        ("outer_optimizer.lr=1.0 outer_optimizer.momentum=0", ""),
        ("semi_sync_method=none sync_steps=100", ""),
        ("outer_optimizer.momentum=0.9", "outer_optimizer.momentum"),
        ("outer_optimizer.lr=1.0", "outer_optimizer.lr"),
        ("sync_steps=100 outer_optimizer.lr=1.0", "sync_steps"),
        ("fragment_update_alpha=0.5", "fragment_update_alpha"),
        ("semi_sync_method=local_sgd", "semi_sync_method"),
    ],
)
def test_costly_setting_is_named(options, named):
    config = load("llama3_debug", *(f"fault_tolerance.{option}" for option in options.split()))
    found = [note.split()[0] for note in notes(config) if "sync_steps.md" in note]
    assert found == [f"fault_tolerance.{name}" for name in named.split()]
