"""On TorchTitan 0.3, neither padding nor a validation counts in the experts' load or in their auxiliary loss."""

from types import SimpleNamespace

import pytest
import torch
from torch._dynamo.testing import CompileCounterWithBackend
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torchtitan.models.common.linear import Linear
from torchtitan.models.common.moe import MoE

from monarch_titan.titan.v3 import compat
from monarch_titan.titan.v3.padding import MASK, accept_mask, with_mask
from monarch_titan.titan.v3.routers import BalancedRouter

LENGTH = 7
INPUTS = torch.randn(1, LENGTH, 4, generator=torch.Generator().manual_seed(0))


class Experts(torch.nn.Module):
    def forward(self, inputs, weights, *_):
        return inputs * weights.sum(-1, keepdim=True)


def layers(wrap=lambda layer: layer):
    torch.manual_seed(0)
    gate = Linear.Config(in_features=4, out_features=8)
    router = BalancedRouter.Config(num_experts=8, top_k=3, gate=gate, score_func="softmax", token_weight=1.0)
    config = MoE.Config(router=router, routed_experts=SimpleNamespace(build=Experts))
    return torch.nn.Sequential(wrap(MoE(config)), wrap(MoE(config)))


def results(model):
    return [(layer.tokens_per_expert_E, layer.router.gate.weight.grad) for layer in model]


def test_mask_has_the_padding_but_no_prompt_and_moves_with_the_labels():
    positions = torch.tensor([[0, 1, 2, 0, 1], [0, 1, 0, 1, 2]])
    labels = torch.tensor([[-100, 5, -100, -100, -100], [5, 5, -100, -100, 5]])
    _, result, arguments = with_mask(
        lambda _, labels: (None, labels.flip(1), {}),
        SimpleNamespace(ep_enabled=False),
        {"positions": positions},
        labels,
    )
    assert torch.equal(result, labels.flip(1))
    assert arguments[MASK].tolist() == [[True, True, False, False, False], [False] * 5]


@pytest.mark.parametrize("mode", ["plain", "recomputed", pytest.param("compiled", marks=pytest.mark.slow)])
def test_padded_micro_batches_count_like_their_tokens_alone(mode):
    expected = layers()
    model = layers() if mode == "plain" else layers(checkpoint_wrapper)
    compiler = CompileCounterWithBackend("aot_eager")
    if mode == "compiled":
        for layer in model:
            layer.compile(backend=compiler, fullgraph=True)
    accept_mask(model)
    inputs = INPUTS.clone().requires_grad_()
    outputs = [model(inputs * 1, **{MASK: torch.arange(LENGTH)[None] >= tokens}) for tokens in (3, 5, 0)]
    for output in outputs:  # as in a pipeline
        (0 * output.sum()).backward()
    for tokens in (3, 5):
        for layer in expected:
            layer.router.token_weight = LENGTH / tokens
        (0 * expected(INPUTS[:, :tokens]).sum()).backward()
    passes = 2 if mode == "recomputed" else 1
    torch.testing.assert_close(results(model), [(passes * load, gradient) for load, gradient in results(expected)])
    assert compiler.frame_count <= 1


def test_mask_without_padding_changes_no_bit():
    expected = layers()
    model = layers()
    accept_mask(model)
    expected(INPUTS).sum().backward()
    model(INPUTS, **{MASK: torch.zeros(1, LENGTH, dtype=torch.bool)}).sum().backward()
    torch.testing.assert_close(results(model), results(expected), rtol=0, atol=0)


@pytest.mark.parametrize("keeps", [True, False])
def test_step_of_a_pipeline_after_a_validation_counts_its_tokens_once(one_rank, keeps):
    model = layers()
    schedule = ScheduleGPipe(PipelineStage(model, 0, 1, torch.device("cpu")), 1, loss_fn=torch.nn.MSELoss())
    if keeps:
        compat.keep_expert_load(schedule)
    schedule.step(INPUTS, target=INPUTS)
    load = model[0].tokens_per_expert_E.zero_()
    model.eval()
    schedule.eval(INPUTS, target=INPUTS)
    model.train()
    schedule.step(INPUTS, target=INPUTS)
    if keeps:
        assert load.sum() == 3 * LENGTH
    elif torch.__version__ < "2.14":
        assert load.sum() > 3 * LENGTH, "torch keeps the buffers itself: delete keep_expert_load()"
