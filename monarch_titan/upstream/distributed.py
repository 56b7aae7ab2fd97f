"""Private APIs of ``torch.distributed`` and autograd: FSDP, collectives, the store and checkpoints."""

from __future__ import annotations

import contextlib
import importlib
import threading
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any

from monarch_titan.upstream.devices import accelerator

if TYPE_CHECKING:
    import torch

CONTEXT_PARALLEL_BLOCK = 128
"""Block size in tokens. Torch 2.14 builds context-parallel masks only if each rank gets whole blocks of a sequence."""

MOST_GATHERED = 2**24
"""The elements of all ranks up to which ``sums_in_rank_order`` gathers: 64 MB of float32."""


class FsdpGroup:
    """The parameters of an FSDP module that share a message: one group per mesh, so two in a layer with experts.

    Torch 2.13 and 2.14 support custom collectives only for modules with a single group, and have no public API for the
    contents of a message.
    """

    def __init__(self, group: Any) -> None:
        self._group = group

    @staticmethod
    def of(module: Any) -> list[FsdpGroup]:
        """Return the groups of an ``FSDPModule``. A module without its own parameters has none."""
        return [FsdpGroup(group) for group in module._get_fsdp_state()._fsdp_param_groups]

    @property
    def ranks(self) -> int:
        """Number of ranks over which the parameters are sharded."""
        return getattr(self._group.mesh_info, "shard_mesh_size", 1)

    def parameters(self) -> list[tuple[torch.nn.Module, str, torch.nn.Parameter]]:
        """Return (owning module, name, parameter) for each parameter, in the order of an all-gather."""
        infos = [(param._module_info, param.sharded_param) for param in self._group.fsdp_params]
        return [(info.module, info.param_name, parameter) for info, parameter in infos]

    def gradient_order(self) -> list[int]:
        """Return the indices of :meth:`parameters` in the order of a reduce-scatter.

        Torch 2.15 and later group them by the dtype of their gradients, in the first forward pass.
        """
        return list(getattr(self._group, "_reduce_scatter_param_indices", range(len(self._group.fsdp_params))))

    def shard_numels(self) -> list[int]:
        """Return the current size of each parameter in a rank's slice of a message, in elements, including padding.

        The sizes change for the all-gather after a forward pass that resharded over fewer ranks. They do not match the
        message if :attr:`transforms` is true. They are the same on all ranks, unlike those of the stored shards.
        """
        params = self._group.fsdp_params
        resharded = [getattr(param, "_sharded_post_forward_param_data", None) for param in params]
        return [
            (param.padded_sharded_param_size if post_forward is None else post_forward).numel()
            for param, post_forward in zip(params, resharded, strict=True)
        ]

    @property
    def transforms(self) -> bool:
        """Whether a parameter customises its all-gather, as torchao's do."""
        return any(hasattr(param._sharded_local_tensor, "fsdp_pre_all_gather") for param in self._group.fsdp_params)

    def set_all_gather(self, all_gather: Callable[..., Any]) -> None:
        self._group._all_gather_comm = all_gather

    def set_reduce_scatter(self, reduce_scatter: Callable[..., Any]) -> None:
        """Set the reduce-scatter. It only has to support sums, because FSDP is told to do the division."""
        self._group._reduce_scatter_comm = reduce_scatter
        self._group.force_sum_reduction_for_comms = True


def all_to_all_rows(
    rows: torch.Tensor, output_sizes: list[int], input_sizes: list[int], group: torch.distributed.ProcessGroup
) -> torch.Tensor:
    """Exchange rows with every rank of a group. Not differentiable.

    This uses the functional collective, which torch.compile can trace and whose result TorchTitan's selective
    checkpointing saves. Torch has it only in a private module, which TorchTitan also uses.
    """
    from torch.distributed._functional_collectives import all_to_all_single, wait_tensor

    return wait_tensor(all_to_all_single(rows, output_sizes, input_sizes, group))


@contextlib.contextmanager
def sums_in_rank_order() -> Generator[None]:
    """Make this thread's small all-reduces gather their floats, and add them in the order of the ranks.

    NCCL takes its order of additions from the hardware, so two replicas may round the same sum differently. Torch has
    no option for a fixed order. The functional all-reduce, which DTensor uses, is in a private module.
    """
    import torch

    dist: Any = torch.distributed
    functional: Any = importlib.import_module("torch.distributed._functional_collectives")
    in_place = dist.all_reduce
    out_of_place = functional.all_reduce
    thread = threading.current_thread()

    def ordered(tensor: torch.Tensor, operation: Any, group: Any) -> torch.Tensor | None:
        is_mean = operation in ("avg", dist.ReduceOp.AVG)
        is_sum = is_mean or operation in ("sum", dist.ReduceOp.SUM)
        is_small = 0 < tensor.numel() * dist.get_world_size() <= MOST_GATHERED
        is_ours = threading.current_thread() is thread and not torch.compiler.is_compiling()
        if not (is_ours and is_sum and is_small and tensor.is_floating_point()):
            return None
        rows = functional.all_gather_single(tensor.detach().reshape(1, -1), 0, group)
        rows = rows.wait() if isinstance(rows, functional.AsyncCollectiveTensor) else rows
        return (rows.mean(0) if is_mean else rows.sum(0)).view(tensor.shape)

    def all_reduce(
        tensor: Any, op: Any = dist.ReduceOp.SUM, group: Any = None, async_op: bool = False, **more: Any
    ) -> Any:
        is_member = group != dist.GroupMember.NON_GROUP_MEMBER
        is_plain = type(tensor) is torch.Tensor
        total = ordered(tensor, op, group or dist.group.WORLD) if is_member and is_plain and not async_op else None
        if total is None:
            return in_place(tensor, op, group, async_op, **more)
        tensor.detach().copy_(total)
        return None

    def functional_all_reduce(self: Any, reduceOp: Any, group: Any, *rest: Any, **more: Any) -> Any:  # noqa: N803
        operation = reduceOp.lower() if isinstance(reduceOp, str) else reduceOp
        total = None if self.requires_grad else ordered(self, operation, group)
        return out_of_place(self, reduceOp, group, *rest, **more) if total is None else total

    dist.all_reduce, functional.all_reduce = all_reduce, functional_all_reduce
    try:
        yield
    finally:
        dist.all_reduce, functional.all_reduce = in_place, out_of_place


def changes_of(tensor: torch.Tensor) -> int:
    """Return how often a tensor or a view of it was changed in place. Autograd's counter has no public name."""
    return tensor._version


def as_dtensor(shard: torch.Tensor, like: Any) -> torch.Tensor:
    """Wrap a local shard in the layout of a DTensor. ``from_local`` alone would move it to the device of the mesh."""
    from torch.distributed.tensor import DTensor

    layout = {"run_check": False, "shape": like.shape, "stride": like.stride()}
    hollow = DTensor.from_local(shard.to("meta"), like.device_mesh, like.placements, **layout)
    return DTensor(shard, hollow._spec, requires_grad=False)


def in_backward() -> bool:
    """Return whether autograd is computing gradients. Torch's public API offers this only in module hooks."""
    import torch

    return torch._C._current_graph_task_id() != -1


def flight_record() -> bytes:
    """Return this rank's recent collectives on its device, in the format that ``torchfrtrace`` reads.

    Torch has no public call for it, and dumps the record only at its own timeout, long after a hung rank is killed.
    """
    import torch

    c10d: Any = importlib.import_module("torch._C._distributed_c10d")
    if accelerator() != "cuda":
        return c10d._dump_fr_trace(True, False, False)  # collectives, without stacks, including finished ones
    world: Any = torch.distributed.group.WORLD
    if (backend := world._get_backend(torch.device("cuda")).name()) == "nccl":
        return c10d._dump_nccl_trace(True, False, False)
    return c10d._dump_fr_trace(True, False, False, backend)  # the rewritten NCCL backend


def replica_store() -> Any:
    """Return the store through which the ranks of the default process group have met."""
    from torch.distributed.distributed_c10d import _get_default_store

    return _get_default_store()


def stored_at(file: str, offset: int, length: int) -> Any:
    """Return the record with which the ``.metadata`` of a distributed checkpoint points into one of its files."""
    from torch.distributed.checkpoint.filesystem import _StorageInfo

    return _StorageInfo(file, offset, length)


def flattened(state: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the dotted entries that a checkpoint makes of a state, and the paths that ``nested`` needs."""
    from torch.distributed.checkpoint._nested_dict import flatten_state_dict

    return flatten_state_dict(state)


def nested(flat: dict[str, Any], paths: dict[str, Any]) -> dict[str, Any]:
    """Return the state that a checkpoint's dotted entries came from, given the ``planner_data`` of its metadata."""
    from torch.distributed.checkpoint._nested_dict import unflatten_state_dict

    return unflatten_state_dict(flat, paths)


def root_cause(error: BaseException) -> BaseException:
    """Return the first failed rank's error from a CheckpointException, or any other error unchanged.

    Torch's CheckpointException only names the ranks, and is not an ``Exception``.
    """
    cause, _ = next(iter(getattr(error, "failures", {}).values()), (error, None))
    return cause


def draw_whole_tensors() -> None:
    """Make ``torch.nn.init`` fill a DTensor like a plain tensor, in a process without an accelerator.

    Torch 2.13 to 2.16 give each shard its own random numbers only on accelerators. On a CPU, ranks with the same seed
    fill their shards with the same values. Now each rank draws the whole tensor and keeps its shard. So the generators
    stay equal, which replicated tensors need, even if the shards differ in size.
    """
    import torch
    from torch.distributed.tensor import DTensor

    handlers: Any = DTensor._op_dispatcher._custom_op_handlers
    for operator in (torch.ops.aten.normal_.default, torch.ops.aten.uniform_.default):
        handlers[operator] = _fill_from_whole


def _fill_from_whole(operator: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> torch.Tensor:
    from torch.distributed.tensor import Replicate, distribute_tensor

    tensor, *options = arguments
    shard = tensor._local_tensor.detach()
    if tensor.device_mesh.size() == 1:
        operator(shard, *options, **keywords)
        return tensor
    whole = shard.new_empty_strided(tensor.shape, tensor.stride())  # a view with gaps gets other numbers
    operator(whole, *options, **keywords)
    placements = [Replicate() if each.is_partial() else each for each in tensor.placements]
    shard.copy_(distribute_tensor(whole, tensor.device_mesh, placements, src_data_rank=None).to_local())
    return tensor
