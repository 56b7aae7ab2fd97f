"""TorchTitan's token dispatchers with their exchange in FP8, on a group of one rank; see ``fsdp_ranks.py`` for more."""

import copy
import functools
from dataclasses import dataclass

import pytest
import torch
import torch.distributed as dist
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import CheckpointPolicy, checkpoint, create_selective_checkpoint_contexts
from torchtitan.config.override import OverrideConfig, apply_overrides
from torchtitan.distributed.activation_checkpoint import SelectiveAC
from torchtitan.models.common.token_dispatcher import AllToAllTokenDispatcher, DeepEPTokenDispatcher
from torchtitan.models.deepseek_v3.config_registry import deepseek_v3_debugmodel

from monarch_titan.float8.counters import counter
from monarch_titan.float8.token_exchange import exchange
from monarch_titan.titan.v3.float8_dispatch import (
    OVERRIDE,
    Float8PaddedTokenDispatcher,
    Float8TokenDispatcher,
    float8_dispatch,
)

TOKENS, COLUMNS, EXPERTS = 37, 256, 4


def through_experts(dispatcher, expert_mesh):
    """What tokens become that each expert multiplies with its number, their gradient, and what experts were given."""
    torch.manual_seed(0)
    dispatcher.wire_meshes(ep_mesh=expert_mesh)
    tokens = torch.randn(TOKENS, COLUMNS, requires_grad=True)
    scores, experts = torch.rand(TOKENS, 2), torch.stack([torch.randperm(EXPERTS)[:2] for _ in range(TOKENS)])
    rows, counts, metadata = dispatcher.dispatch(tokens, scores, experts, experts.flatten().bincount(minlength=EXPERTS))
    numbers = torch.arange(1, EXPERTS + 1).repeat_interleave(counts).unsqueeze(1)
    out = dispatcher.combine(rows * numbers, metadata, tokens)
    out.square().sum().backward()
    return out.detach(), tokens.grad, rows.detach(), counts


def relative(found, expected):
    return ((found - expected).norm() / expected.norm()).item()


def test_experts_compute_with_float8_tokens(expert_mesh):
    config = AllToAllTokenDispatcher.Config(num_experts=EXPERTS, top_k=2)
    out, grad, rows, counts = through_experts(config.build(), expert_mesh)
    swapped = float8_dispatch(config, element="e4m3")
    copied = copy.deepcopy(swapped.build())  # as pipelines copy models
    out8, grad8, rows8, counts8 = through_experts(copied, expert_mesh)
    assert isinstance(swapped.build(), Float8TokenDispatcher)
    assert torch.equal(counts, counts8)
    for found, expected in ((rows8, rows), (out8, out), (grad8, grad)):
        assert 0.01 < relative(found, expected) < 0.03


def test_checkpointed_layers_keep_the_bytes_that_arrived(expert_mesh):
    kept, sent = SelectiveAC.Config().build(dump_folder="").get_save_ops(), []

    class Watch(TorchDispatchMode):
        def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
            if "all_to_all" in str(operation):
                sent.append(args[0].dtype)
            return operation(*args, **(kwargs or {}))

    def policy(context, operation, *args, **kwargs):
        return CheckpointPolicy.MUST_SAVE if operation in kept else CheckpointPolicy.PREFER_RECOMPUTE

    def layer(rows):
        return exchange(rows, dist.group.WORLD, [10], [10]).sin()

    counter.cache_clear()
    contexts = functools.partial(create_selective_checkpoint_contexts, policy)
    rows = torch.randn(10, COLUMNS, requires_grad=True)
    with Watch():
        checkpoint(layer, rows, use_reentrant=False, context_fn=contexts).sum().backward()
    assert sent == [torch.uint8, torch.float32]  # tokens, and their gradients
    assert counter("dispatch").total().messages == 1


@pytest.mark.parametrize("backend", ["eager", "aot_eager"])
def test_a_compiled_layer_does_the_same(expert_mesh, backend):
    def layer(rows, counts):
        counts = [int(count) for count in counts.tolist()]
        return exchange(rows, dist.group.WORLD, counts, counts).sin()

    rows, counts = torch.randn(10, COLUMNS, requires_grad=True), torch.tensor([10])
    expected = layer(rows, counts)
    torch.compiler.reset()
    with torch._dynamo.config.patch(capture_scalar_outputs=True):  # as TorchTitan sets it
        found = torch.compile(layer, backend=backend, fullgraph=True)(rows, counts)
    assert torch.equal(found, expected)
    grad, expected_grad = (torch.autograd.grad(out.sum(), rows)[0] for out in (found, expected))
    assert torch.equal(grad, expected_grad)


def test_every_dispatcher_of_a_model_is_swapped():
    config = deepseek_v3_debugmodel()
    config.override = OverrideConfig(imports=[(OVERRIDE, {"element": "int8"})])
    found = len(list(config.model_spec.model.traverse(AllToAllTokenDispatcher.Config)))
    apply_overrides(config.override, config)
    dispatchers = [part for _, part, *_ in config.model_spec.model.traverse(Float8TokenDispatcher.Config)]
    assert len(dispatchers) == found > 0
    assert {dispatcher.element for dispatcher in dispatchers} == {"int8"}


def test_dispatchers_of_experts_in_low_precision_keep_their_padding():
    from torchtitan.models.common.token_dispatcher import TorchAOTokenDispatcher

    swapped = float8_dispatch(TorchAOTokenDispatcher.Config(num_experts=8, top_k=2, pad_multiple=16), element="e4m3")
    assert isinstance(swapped.build(), Float8PaddedTokenDispatcher)
    assert (swapped.pad_multiple, swapped.num_experts, swapped.top_k) == (16, 8, 2)


def test_a_dispatcher_with_a_way_of_its_own_is_not_swapped():
    class Own(AllToAllTokenDispatcher):
        @dataclass(kw_only=True, slots=True)
        class Config(AllToAllTokenDispatcher.Config):
            pass

    with pytest.raises(ValueError, match=r"float8_comm\.expert_dispatch must be false with .*Own\.Config"):
        float8_dispatch(Own.Config(num_experts=2, top_k=1), element="e4m3")
    assert not issubclass(DeepEPTokenDispatcher, AllToAllTokenDispatcher)  # so config checks refuse it
