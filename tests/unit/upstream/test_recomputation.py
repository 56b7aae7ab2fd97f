"""Contracts with torch's recomputation."""

import pytest
import torch
import torch._functorch.config
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.utils._python_dispatch import TorchDispatchMode

from monarch_titan import upstream


class Operators(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.names = set()

    def __torch_dispatch__(self, operator, types, arguments, keywords=None):
        self.names.add(operator.name())
        return operator(*arguments, **keywords or {})


class Router(torch.nn.Linear):
    def forward(self, x):
        scores = super().forward(x).sigmoid()
        return scores.gather(1, scores.topk(4).indices).square()


@pytest.mark.parametrize(
    ("budget", "compiled"),
    [(None, False), (None, True), (0.0, True), (0.01, True)],
    ids=["full", "compiled", "0", "1%"],
)
def test_backward_pass_chooses_experts_again_unless_they_are_kept(budget, compiled):
    def backward_operators(*, kept):
        torch.compiler.reset()
        block = checkpoint_wrapper(Router(4, 8)) if budget is None else Router(4, 8)
        if kept:
            upstream.keep_top_k(Router(4, 8), Router)  # an earlier pipeline stage
            if budget is not None:
                torch._functorch.config.activation_memory_budget = budget  # TorchTitan sets it for each stage
            upstream.keep_top_k(block, Router)
        loss = torch.compile(block, backend="aot_eager", disable=not compiled)(torch.randn(64, 4)).sum()
        with Operators() as operators:
            loss.backward()
        return operators.names

    with torch._functorch.config.patch(
        joint_custom_pass=None, activation_memory_budget=1.0 if budget is None else budget
    ):
        assert "aten::topk" in backward_operators(kept=False), "Torch keeps the choice now: delete keep_top_k()."
        assert backward_operators(kept=True) & {"aten::topk", "aten::sigmoid"} == {"aten::sigmoid"}


def test_graph_that_keeps_its_experts_can_be_cached():
    from torch._functorch._aot_autograd.autograd_cache import _collect_context_fn_hashes

    def backend(graph, _inputs):
        keys.extend(_collect_context_fn_hashes(graph))  # raises if the cache would be bypassed
        return graph.forward

    keys = []
    block = checkpoint_wrapper(Router(4, 8))
    upstream.keep_top_k(block, Router)
    torch.compile(block, backend=backend)(torch.randn(2, 4))
    assert len(keys) == 1


def test_interleaved_and_repeated_backward_passes_give_the_plain_gradients():
    """A zero-bubble pipeline has several forward passes under way, and takes each backward pass in two parts."""
    router = Router(4, 8)
    batches = torch.randn(2, 16, 4)
    expected = [torch.autograd.grad(router(batch).sum(), router.weight) for batch in batches]
    block = checkpoint_wrapper(router)
    upstream.keep_top_k(block, Router)
    losses = [block(batch).sum() for batch in batches]
    for index in (0, 1, 0):
        gradient = torch.autograd.grad(losses[index], router.weight, retain_graph=True)
        torch.testing.assert_close(gradient, expected[index], rtol=0, atol=0)


@pytest.mark.parametrize("within", [False, True], ids=["compiled around recomputation", "compiled within it"])
def test_equal_blocks_share_one_graph(within):
    torch.compiler.reset()
    graphs = []

    def backend(graph, _inputs):
        graphs.append(graph)
        return graph.forward

    blocks = torch.nn.Sequential(*(checkpoint_wrapper(Router(4, 8)) for _ in range(3)))
    for block in blocks:
        compiled = next(block.children()) if within else block
        compiled.compile(backend=backend, fullgraph=True)
    upstream.keep_top_k(blocks, Router)
    blocks(torch.randn(2, 4, requires_grad=True)).sum().backward()
    assert len(graphs) == 1
