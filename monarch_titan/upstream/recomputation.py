"""Recomputation that reuses the experts which the forward pass has chosen.

Recomputed scores can differ in their last bit, so a near tie may fall the other way. The ranks then disagree about the
sizes of their all-to-all: pytorch/torchtitan#3336. So the result of each ``topk`` is saved:

- in a compiled block, by a policy of selective checkpointing;
- with a memory budget, by an annotation for the partitioner;
- in any other block, by a tape that only its routers use. A policy would slow each operator of that block, and forbid
  the second backward pass of zero-bubble pipelines.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch


def keep_top_k(model: torch.nn.Module, router: type[torch.nn.Module]) -> None:
    """Save the choices of a model's modules of the class ``router``. A block with its own policy stays as it is."""
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import CheckpointWrapper

    def routers(module: torch.nn.Module) -> list[torch.nn.Module]:
        return [each for each in module.modules() if isinstance(each, router)]

    if not routers(model):
        return
    for block in model.modules():
        if not isinstance(block, CheckpointWrapper) or not routers(block):
            continue
        if _takes_contexts(**getattr(block.checkpoint_fn, "keywords", {})):
            _keep_in_block(block, routers(block))

    compiler: Any = importlib.import_module("torch._functorch.config")
    if compiler.activation_memory_budget < 1 and compiler.joint_custom_pass in (None, _mark_top_k):
        compiler.joint_custom_pass = _mark_top_k
        # With a budget of exactly 0, the partitioner ignores all annotations. Changing the budget also changes the
        # compile cache's key, which does not include the custom pass.
        compiler.activation_memory_budget += 1e-9


def _takes_contexts(*, use_reentrant: bool = True, debug: bool = False, context_fn: Any = None, **_: Any) -> bool:
    """Return whether torch's ``checkpoint`` with these options can get a ``context_fn``."""
    return not (use_reentrant or debug or context_fn)


def _keep_in_block(block: Any, routers: list[Any]) -> None:
    import torch
    from torch.fx.experimental.proxy_tensor import get_proxy_mode

    checkpoint = block.checkpoint_fn
    policy = _policy_contexts()

    def tape_contexts() -> tuple[_Tape, _Tape]:
        # Compiled code around a router would be traced again for each tape. Its recomputation runs the same kernels.
        compiled = (each for each in block.modules() if each._compiled_call_impl or "_orig_mod" in each._modules)
        hidden = {inner for each in compiled for inner in each.modules()}
        tape = _Tape([router for router in routers if router not in hidden])
        return tape, tape

    def keeping_checkpoint(*arguments: Any, **keywords: Any) -> Any:
        is_traced = torch.compiler.is_compiling() or get_proxy_mode() is not None
        return checkpoint(*arguments, context_fn=policy if is_traced else tape_contexts, **keywords)

    block.checkpoint_fn = keeping_checkpoint


class _Tape:
    """The results of ``topk`` in one call of a block. Its first pass records them, and each later one replays them."""

    def __init__(self, routers: list[Any]) -> None:
        self._routers = routers
        self._results: list[list[torch.Tensor]] = []

    def __enter__(self) -> None:
        self._position = 0
        self._hooks = contextlib.ExitStack()
        for router in self._routers:
            self._attach(router)

    def __exit__(self, *_: object) -> None:
        self._hooks.close()

    def _attach(self, router: torch.nn.Module) -> None:
        active = contextlib.ExitStack()

        def begin(*_: object) -> None:
            active.enter_context(_tape_mode()(self))

        self._hooks.enter_context(router.register_forward_pre_hook(begin))
        self._hooks.enter_context(router.register_forward_hook(lambda *_: active.close(), always_call=True))

    def next(self, top_k: Callable[[], list[torch.Tensor]]) -> tuple[torch.Tensor, ...]:
        if self._position == len(self._results):
            self._results.append(top_k())
        result = self._results[self._position]
        self._position += 1
        return tuple(each.clone() for each in result)


@functools.cache
def _tape_mode() -> Any:
    import torch
    from torch.utils._python_dispatch import TorchDispatchMode

    class TapeMode(TorchDispatchMode):
        def __init__(self, tape: _Tape) -> None:
            super().__init__()
            self._tape = tape

        def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            call = functools.partial(func, *args, **kwargs or {})
            return self._tape.next(call) if func is torch.ops.aten.topk.default else call()

    return TapeMode


@functools.cache  # blocks share a compiled graph only if they have the same object
def _policy_contexts() -> Callable[[], Any]:
    from torch.utils.checkpoint import create_selective_checkpoint_contexts

    policy: Any = functools.partial(create_selective_checkpoint_contexts, _top_k_policy)
    policy.cache_hash = "save aten.topk"  # without one, a restarted rank would find no graph in AOTAutograd's cache
    return policy


def _top_k_policy(_context: Any, operator: Any, *_: Any, **__: Any) -> Any:
    import torch
    from torch.utils.checkpoint import CheckpointPolicy

    return CheckpointPolicy.MUST_SAVE if operator is torch.ops.aten.topk.default else CheckpointPolicy.PREFER_RECOMPUTE


def _mark_top_k(joint: torch.fx.GraphModule, _inputs: Any) -> torch.fx.GraphModule:
    import torch
    from torch.utils.checkpoint import CheckpointPolicy

    for node in joint.graph.find_nodes(op="call_function", target=torch.ops.aten.topk.default):
        node.meta["recompute"] = CheckpointPolicy.MUST_SAVE
    return joint
