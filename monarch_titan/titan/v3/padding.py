"""Keep padding out of the experts' load and out of their auxiliary loss. TorchTitan 0.4 does this itself.

The blocks of 0.3 have no argument for a mask. So it travels with its micro-batch as far as the model, where a hook
takes it from the arguments and gives it to the routers. It stays on the device and has the same shape in every step.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torchtitan.components.loss import IGNORE_INDEX
from torchtitan.models.common.moe import MoE

from monarch_titan.titan.model.model_parts import local

MASK = "routing_padding"
"""The name of the mask, among a model's arguments and as an attribute of its routers."""

PADDING_LABEL = IGNORE_INDEX - 1


def with_mask(process: Callable[..., Any], dims: Any, input_dict: dict[str, Any], labels: torch.Tensor) -> Any:
    """Call a trainer's ``post_dataloading_process``, and add the mask for this rank's routers to its result."""
    if "positions" not in input_dict:
        return process(input_dict, labels)
    documents = (input_dict["positions"] == 0).cumsum(-1)
    last_labelled = (documents * (labels != IGNORE_INDEX)).amax(-1, keepdim=True)
    # Within the labels, context parallelism divides and reorders the mask like the tokens.
    inputs, labels, arguments = process(input_dict, labels.masked_fill(documents > last_labelled, PADDING_LABEL))
    mask = local(labels) == PADDING_LABEL
    local(labels).masked_fill_(mask, IGNORE_INDEX)
    if dims.ep_enabled and dims.tp_enabled:
        mask = mask.chunk(dims.tp, -1)[dims.get_mesh("tp").get_local_rank()].contiguous()
    return inputs, labels, arguments | {MASK: mask}


def padding_in(router: torch.nn.Module, chosen: torch.Tensor) -> torch.Tensor | None:
    """Return ``[batch, length, 1]`` with 1.0 for the padding among a router's tokens in training, if that is known."""
    mask = getattr(router, MASK, None) if router.training else None
    if mask is None or mask.shape != chosen.shape[:-1]:  # a project's own block may route something else
        return None
    return mask.unsqueeze(-1).float()


def accept_mask(model: torch.nn.Module) -> None:
    """Make a parallelized model, or a stage of it, take the argument that ``with_mask`` adds."""
    modules: list[Any] = list(model.modules())
    for module in modules:
        if isinstance(module, MoE):
            module.router.register_forward_hook(functools.partial(_subtract_padding, module))
        elif "checkpoint_fn" in vars(module) and (routers := _routers(module)):
            module.checkpoint_fn = _recomputing_with_mask(module.checkpoint_fn, routers)
    _give(_routers(model), None)
    model.register_forward_pre_hook(functools.partial(_take_mask, _routers(model)), with_kwargs=True, prepend=True)


def _routers(module: torch.nn.Module) -> list[Any]:
    return [each.router for each in module.modules() if isinstance(each, MoE)]


def _give(routers: list[Any], mask: torch.Tensor | None) -> None:
    for router in routers:
        setattr(router, MASK, mask)


def _take_mask(routers: list[Any], _model: Any, given: Any, named: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    _give(routers, named.get(MASK))
    return given, {name: value for name, value in named.items() if name != MASK}


def _recomputing_with_mask(checkpoint: Callable[..., Any], routers: list[Any]) -> Callable[..., Any]:
    """Wrap activation checkpointing so that a block is recomputed with the mask of its own micro-batch.

    In a pipeline, later micro-batches replace the routers' mask before the recomputation.
    """

    def checkpoint_with_mask(block: Callable[..., Any], *given: Any, **named: Any) -> Any:
        if torch.compiler.is_compiling():  # a graph saves the mask like its other inputs
            return checkpoint(block, *given, **named)
        mask = getattr(routers[0], MASK)

        def compute(*given: Any, **named: Any) -> Any:
            _give(routers, mask)
            return block(*given, **named)

        return checkpoint(compute, *given, **named)

    return checkpoint_with_mask


def _subtract_padding(moe: Any, router: torch.nn.Module, _inputs: Any, routing: tuple[torch.Tensor, ...]) -> None:
    """Subtract the padding's share of the load that the layer is about to add."""
    with torch.no_grad():
        chosen = local(routing[1])
        if (padding := padding_in(router, chosen)) is None:
            return
        routed = torch.zeros_like(local(routing[2]), dtype=torch.bool).scatter_(-1, chosen, True)
        change = -(routed * padding).sum((0, 1))
        if isinstance(load := moe.tokens_per_expert_E, DTensor):
            change = DTensor.from_local(change, load.device_mesh, load.placements, run_check=False)
        load.add_(change)
