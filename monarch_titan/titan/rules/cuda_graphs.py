"""The jobs with replicas whose passes TorchTitan can capture in a CUDA graph.

A replay runs no Python, and reads each tensor at the address that it had at the capture. Between outer steps the passes
need none of this package's code, and outer steps, healing and restores write the parameters and buffers in place.
"""

from __future__ import annotations

from monarch_titan.options.given import lookup, require
from monarch_titan.titan import moved_names
from monarch_titan.titan.contract import TitanOptions
from monarch_titan.titan.rules.common_rules import uses_varlen

FURTHER_GRAPHS = ("training.cuda_graph_per_microbatch_group", "optim.enable_cuda_graph")
"""These graphs also need the gradients or the optimizer's state at fixed addresses."""


def check_cuda_graphs(options: TitanOptions) -> None:
    """Raise ConfigError if a job asks for CUDA graphs that cannot work with its replicas."""
    config = options.config
    if not (config.fault_tolerance.enable and options.may_use_gpus):
        return
    for option in map(moved_names.path, FURTHER_GRAPHS):
        rule = "be false with replicas, whose gradients and optimizer state change their addresses"
        require(not lookup(config, option), option, rule, True)
    if not options.cuda_graphs:
        return
    obstacles = {
        "with replicas on TorchTitan 0.3": not moved_names.since(4),
        'with fault_tolerance.semi_sync_method "none", whose all-reduce is part of the backward pass': (
            config.fault_tolerance.semi_sync_method == "none"
        ),
        'with monarch.global_batch "fixed", which changes the number of micro-batches': (
            config.monarch.global_batch == "fixed"
        ),
        "with monarch.shard_validation, because a restarted replica would validate at other steps": (
            config.monarch.shard_validation and options.validates
        ),
        "with float8_comm.all_gather or reduce_scatter, which run within the passes": (
            config.float8_comm.all_gather or config.float8_comm.reduce_scatter
        ),
        "with expert parallelism, which reads its token counts on the host": options.ep > 1,
        "with varlen attention, unless dataloader.max_num_documents is set": (
            uses_varlen(options) and lookup(config, "dataloader.max_num_documents") is None
        ),
    }
    for reason, holds in obstacles.items():
        require(not holds, moved_names.path("training.disable_cuda_graphs"), f"be true {reason}", False)
