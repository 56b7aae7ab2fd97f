"""Refuses the options with which TorchTitan's Muon cannot run."""

from __future__ import annotations

from monarch_titan.options.given import lookup, require
from monarch_titan.titan import installed, moved_names
from monarch_titan.titan.checks.checkpoint_checks import recorded
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.stepping.muon import WITH_MUON, divide


def check_muon(config: TrainerConfig) -> None:
    """Raise ConfigError for options with which TorchTitan's Muon cannot run."""
    options = installed.titan_options(config)
    groups = installed.muon_config().optimizer_groups(config)
    require(options.tp == 1, "parallelism.tensor_parallel_degree", f"be 1 {WITH_MUON}", options.tp)
    require(not options.offloads, moved_names.path("training.enable_cpu_offload"), f"be false {WITH_MUON}", True)
    captured = moved_names.path("optim.enable_cuda_graph")
    require(not (options.cuda_graphs and lookup(config, captured)), captured, f"be false {WITH_MUON}", True)
    names = [group["optimizer_name"] for group in recorded(config)["optimizer"]["param_groups"]]
    rule = 'be "adamw" for a configuration that has its own DistMuon'
    require("DistMuon" not in names, "torchtitan.optimizer", rule, "muon")
    model = installed.meta_model(config)
    for rank in model.first_ranks():
        with model.on_rank(rank) as rank_model:
            divide(rank_model.modules, groups)
