"""One CPU rank trains without FSDP, with the same results. Also run on TorchTitan 0.4."""

from __future__ import annotations

import shutil
from dataclasses import dataclass

import numpy
import pytest
import torch
from safetensors.torch import load_file

from monarch_titan import MonarchTrainer, titan
from tests.support.runs.published_ranks import ranks, train  # noqa: F401

pytestmark = [pytest.mark.integration, pytest.mark.both_versions]

FSDP = "monarch.callbacks=[monarch_titan.Callback]"
"""This callback does nothing, but a user's may expect DTensors."""


@pytest.mark.parametrize(
    ("model", "option"),
    [
        ("llama_tied", "torchtitan.train_from_scratch=true"),
        ("llama_tied", "activation_checkpoint.mode=full"),
        ("llama_scaled", "loss.num_chunks=1"),
        ("qwen3", "float8_comm={all_gather:true,reduce_scatter:true}"),
        ("qwen3_moe", "activation_checkpoint.mode=selective"),
        ("deepseek_yarn", "torchtitan.train_from_scratch=false"),
        ("gpt_oss", "torchtitan.train_from_scratch=false"),
    ],
)
def test_losses_and_exported_weights_are_those_with_fsdp(train, tmp_path, model, option):  # noqa: F811
    steps, plain = train("plain", model, option)
    assert plain and len(steps) == 4
    assert train("fsdp", model, option, FSDP) == (steps, False)
    weights = [load_file(*tmp_path.glob(f"{run}/**/step-4/*.safetensors")) for run in ("plain", "fsdp")]
    torch.testing.assert_close(*weights, rtol=0, atol=0)


@pytest.mark.parametrize(("model", "kinds"), [("llama_tied", "tensor"), ("qwen3_moe", "tensor expert")])
def test_checkpoints_load_with_and_without_fsdp(train, tmp_path, model, kinds):  # noqa: F811
    def continued(folder, source, *options, size=1):
        shutil.copytree(tmp_path / source / "checkpoint/step-2", tmp_path / folder / "checkpoint/step-2")
        return train(folder, model, *options, size=size)[0]

    steps, _ = train("plain", model)
    train("fsdp", model, FSDP)
    assert continued("a", "fsdp") == continued("b", "plain", FSDP) == steps[2:]
    degrees = [f"parallelism.{kind}_parallel_degree=2" for kind in kinds.split()]  # both ranks read the same data
    two = continued("c", "plain", *degrees, size=2)
    numpy.testing.assert_allclose(two, steps[2:], rtol=5e-3)  # experts round to bfloat16


@pytest.mark.parametrize("option", ["training.dtype=bfloat16", "training.global_batch_size=6"])
def test_fsdp_stays_where_it_has_an_effect(train, option):  # noqa: F811
    assert not train("run", "llama_tied", option)[1]


class OwnTrainer(MonarchTrainer):
    @dataclass(kw_only=True, slots=True)
    class Config(MonarchTrainer.Config):
        pass


def own_trainer():
    return OwnTrainer.Config.based_on(titan.debug_config("llama3"))


def test_fsdp_stays_for_a_users_trainer(ranks, tmp_path):  # noqa: F811
    module = OwnTrainer.__module__
    ranks.train(tmp_path, "own_trainer", 1, f"torchtitan.module={module}", "training.steps=1")
    assert f"because of code from {module}" in (tmp_path / "rank_0.log").read_text()
