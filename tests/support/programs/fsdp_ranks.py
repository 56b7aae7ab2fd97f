"""What FSDP does with and without FP8, on four ranks of gloo: every experiment of ``test_float8_fsdp.py``."""

import multiprocessing
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo, ShardPlacementResult
from torch.distributed.tensor import Shard

from monarch_titan.float8.counters import counter
from monarch_titan.float8.fsdp import install
from monarch_titan.float8.token_exchange import exchange
from monarch_titan.options.sections import Float8Comm
from monarch_titan.rank.tensors import local, sharded

RANKS = 4
FP32 = MixedPrecisionPolicy()
BF16 = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.bfloat16)


class Block(nn.Module):
    """A layer with sizes that neither ranks nor blocks of 128 divide, and all kinds of parameters that stay exact."""

    def __init__(self, width):
        super().__init__()
        self.up, self.down = nn.Linear(width, width + 17), nn.Linear(width + 17, width, bias=False)
        self.norm, self.router = nn.LayerNorm(width), nn.Linear(width, 3, bias=False)
        self.experts = nn.Parameter(torch.randn(3, width, width) / width**0.5)

    def forward(self, x):
        x = self.norm(x)
        weights = self.router(x).softmax(-1)
        x = x + self.down(self.up(x).tanh())
        return x + torch.einsum("bd,ehd,be->bh", x, self.experts, weights)


class Model(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.layers = nn.ModuleDict({"0": Block(width), "1": Block(width)})
        self.lm_head = nn.Linear(width, 40, bias=False)

    def forward(self, x):
        for layer in self.layers.values():
            x = layer(x)
        return self.lm_head(x)


class Experiment:
    """One model, a step of it, and what came of it."""

    def __init__(
        self, mesh, *, width=50, policy=FP32, reshard=True, placement=None, freeze=False, min_numel=1000, **options
    ):
        torch.manual_seed(0)
        self.width, self.model = width, Model(width)
        if freeze:  # FSDP sends parameters of several dtypes as bytes
            for block in self.model.layers.values():
                block.router.to(torch.float64).requires_grad_(False)
                block.router.register_forward_pre_hook(lambda module, given: (given[0].double(),))
                block.router.register_forward_hook(lambda module, given, out: out.float())
        for block in self.model.layers.values():
            fully_shard(block, mesh=mesh, mp_policy=policy, reshard_after_forward=reshard, shard_placement_fn=placement)
        fully_shard(self.model.lm_head, mesh=mesh, mp_policy=policy)
        fully_shard(self.model, mesh=mesh, mp_policy=policy)
        for module in self.model.modules():
            if hasattr(module, "set_force_sum_reduction_for_comms"):
                module.set_force_sum_reduction_for_comms(True)
        counter.cache_clear()
        config = Float8Comm(min_numel=min_numel, **options)
        if config.all_gather or config.reduce_scatter:
            install(self.model, config)
        self.seen = {}
        for name, block in self.model.layers.items():
            block.up.register_forward_hook(lambda *_, name=name, block=block: self._see(name, block))

    def _see(self, name, block):
        for part, parameter in block.named_parameters():
            self.seen[f"{name}.{part}"] = parameter.detach().float().clone()

    def step(self, poison=None):
        torch.manual_seed(100 + dist.get_rank())
        x, y = torch.randn(8, self.width), torch.randn(8, 40)
        if poison == "input" and dist.get_rank() == 1:
            x[0, 0] = float("nan")
        if poison == "parameter" and dist.get_rank() == 1:
            self.model.layers["0"].experts.detach().to_local()[0, 0, 0] = float("nan")
        loss = (self.model(x).float() - y).square().mean()
        loss.backward()
        grads = {name: parameter.grad for name, parameter in self.model.named_parameters()}
        grads = {name: whole(grad) for name, grad in grads.items() if grad is not None}
        totals = {path: counter(path).total() for path in ("all_gather", "reduce_scatter")}
        return {"loss": loss.item(), "seen": self.seen, "grads": grads, "totals": totals}


def whole(tensor):
    return tensor.full_tensor().float() if hasattr(tensor, "full_tensor") else tensor.float()


def two_meshes(hybrid):
    """Experts on the inner mesh, the rest on all ranks: two groups in a layer."""
    inner = ShardPlacementResult(Shard(0), FSDPMeshInfo(mesh=hybrid["inner"], shard_mesh_dim=0))
    return lambda parameter: inner if parameter.ndim == 3 else Shard(0)


def prefetched(mesh, **options):
    experiment = Experiment(mesh, **options)
    for block in experiment.model.layers.values():
        block.unshard(async_op=True)
    return experiment.step()


def accumulated(mesh, **options):
    """Two micro-batches, of which only the second one reduces."""
    experiment = Experiment(mesh, **options)
    experiment.model.set_requires_gradient_sync(False)
    experiment.step()
    experiment.model.set_requires_gradient_sync(True)
    return experiment.step()


def validated(mesh):
    """Numbers of a rank's part of the model: before a forward pass without a backward one, after it, and resharded."""
    model = Experiment(mesh, reshard=False).model

    def size(model):
        return sum(local(parameter).numel() for parameter in model.parameters())

    before = size(model)
    with torch.no_grad():
        model(torch.randn(8, 50))
    return before, size(model), size(sharded(model))


def exchanged(dtype=torch.bfloat16, poison=False):
    """Rows to ranks of which one gets none from anybody, and what came of them and of their gradients."""
    counter.cache_clear()
    rank = dist.get_rank()
    torch.manual_seed(rank)
    sizes = [[(3 * sender + receiver) % 5 * (receiver != 2) for receiver in range(RANKS)] for sender in range(RANKS)]
    given, taken = sizes[rank], [sizes[sender][rank] for sender in range(RANKS)]
    rows = torch.randn(sum(given), 256).to(dtype).requires_grad_()
    if poison and rank == 1:
        rows.data[0, 0] = float("inf")
    received = exchange(rows, dist.group.WORLD, taken, given)
    grad = torch.randn(received.shape).to(dtype)
    (received * grad).sum().backward()
    return {"rows": rows.detach(), "received": received.detach(), "grad": grad, "rows.grad": rows.grad,
            "sizes": sizes, "total": counter("dispatch").total()}  # fmt: skip


def experiments():
    both = {"all_gather": True, "reduce_scatter": True}
    flat = dist.init_device_mesh("cpu", (RANKS,), mesh_dim_names=("all",))
    hybrid = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("outer", "inner"))
    alone = dist.init_device_mesh("cpu", (RANKS, 1), mesh_dim_names=("others", "one"))["one"]
    yield "plain", Experiment(flat).step()
    yield "both", Experiment(flat, **both).step()
    yield "gathered", Experiment(flat, all_gather=True).step()
    yield "reduced", Experiment(flat, reduce_scatter=True).step()
    yield "plain bfloat16", Experiment(flat, policy=BF16).step()
    yield "both bfloat16", Experiment(flat, policy=BF16, **both).step()
    yield "plain hybrid", Experiment(hybrid).step()
    yield "both hybrid", Experiment(hybrid, **both).step()
    yield "plain resharded", Experiment(flat, reshard=2).step()
    yield "both resharded", Experiment(flat, reshard=2, **both).step()
    yield "kept", Experiment(flat, reshard=False, **both).step()
    yield "plain alone", Experiment(alone).step()
    yield "both alone", Experiment(alone, **both).step()
    yield "plain two groups", Experiment(flat, placement=two_meshes(hybrid)).step()
    yield "both two groups", Experiment(flat, placement=two_meshes(hybrid), **both).step()
    if torch.__version__ >= "2.16":  # earlier ones refuse uneven shards of a later dimension
        columns = {"placement": lambda parameter: Shard(parameter.ndim - 1)}
        yield "plain columns", Experiment(flat, **columns).step()
        yield "both columns", Experiment(flat, **columns, **both).step()
    yield "plain mixed", Experiment(flat, freeze=True).step()
    yield "both mixed", Experiment(flat, freeze=True, **both).step()
    yield "prefetched", prefetched(flat, **both)
    yield "plain accumulated", accumulated(flat)
    yield "both accumulated", accumulated(flat, **both)
    yield "wide", {"totals": Experiment(flat, width=640, **both).step()["totals"]}
    yield "wide bfloat16", {"totals": Experiment(flat, width=640, policy=BF16, **both).step()["totals"]}
    yield "small", Experiment(flat, min_numel=60_000, **both).step()
    yield "skipped", Experiment(flat, skip=["layers"], **both).step()
    yield "validated", validated(flat)
    yield "exchanged", exchanged()
    yield "exchanged float32", exchanged(torch.float32)
    yield "exchanged poison", exchanged(poison=True)
    yield "poisoned parameter", Experiment(flat, **both).step("parameter")
    yield "poisoned input", Experiment(flat, reduce_scatter=True).step("input")


def train(rank, folder):
    torch.set_num_threads(1)
    store = dist.FileStore(f"{folder}/store", RANKS)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=RANKS)
    torch.save(dict(experiments()), f"{folder}/{rank}.pt")
    dist.barrier()
    dist.destroy_process_group()


def main(folder):
    """Ranks are forked: importing the libraries takes longer than all experiments. Returns whether one failed."""
    fork = multiprocessing.get_context("fork")
    ranks = [fork.Process(target=train, args=(rank, folder)) for rank in range(RANKS)]
    for rank in ranks:
        rank.start()
    for rank in ranks:
        rank.join()
    return any(rank.exitcode for rank in ranks)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
