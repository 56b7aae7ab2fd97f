"""The jobs with replicas that may have CUDA graphs."""

import pytest

from monarch_titan.config.checks import check
from monarch_titan.config.loader import load
from monarch_titan.config.resolve import resolve
from monarch_titan.config_registry import llama3_debug_diloco
from monarch_titan.errors import ConfigError
from monarch_titan.estimate.job_fit import measure
from monarch_titan.titan import installed, moved_names

GRAPHS = "training.disable_cuda_graphs=false"
LATER = pytest.mark.since(4, "replicas cannot use the graphs of 0.3")


def job(*options, recipe="llama3_debug"):
    return load(recipe, "cluster=slurm", *options)


@LATER
@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (["fault_tolerance.semi_sync_method=none"], "whose all-reduce is part of the backward pass"),
        (["monarch.global_batch=fixed"], "changes the number of micro-batches"),
        (["monarch.shard_validation=true", "validator.enable=true"], "would validate at other steps"),
        (["float8_comm.all_gather=true"], "which run within the passes"),
        (["torchtitan.attn_backend=varlen"], "unless dataloader.max_num_documents is set"),
        (["optim.enable_cuda_graph=true"], "graph must be false with replicas"),
        (["training.cuda_graph_per_microbatch_group=true"], "group must be false with replicas"),
    ],
)
def test_graphs_are_refused_where_they_cannot_work(options, reason):
    with pytest.raises(ConfigError, match=reason):
        check(job(GRAPHS, *options), files=False)


@LATER
def test_graph_of_the_optimizer_is_not_dropped_silently():
    with pytest.raises(ConfigError, match="graph must be false with replicas"):
        check(resolve(job("optim.enable_cuda_graph=true")).config, files=False)


@LATER
def test_graphs_are_refused_with_expert_parallelism():
    with pytest.raises(ConfigError, match="graphs must be true with expert parallelism"):
        check(job(GRAPHS, "parallelism.expert_parallel_degree=2", recipe="deepseek_v3_debug"), files=False)


@pytest.mark.until(3, "later releases have graphs that replicas can use")
def test_graphs_of_0_3_are_refused_with_replicas():
    with pytest.raises(ConfigError, match=r"must be true with replicas on TorchTitan 0\.3"):
        check(job(GRAPHS), files=False)


def test_replicas_have_graphs_only_if_the_option_is_set_outside_a_function():
    of_function, loaded = llama3_debug_diloco(), job()
    for config in (of_function, loaded):
        moved_names.write(config, "training.disable_cuda_graphs", False)  # as in a new TrainingConfig
    configs = of_function, loaded, job(GRAPHS), job()
    assert [installed.titan_options(resolve(each).config).cuda_graphs for each in configs] == [False, True, True, False]


def test_run_on_a_cpu_ignores_the_option():
    check(load("llama3_debug", GRAPHS, "fault_tolerance.semi_sync_method=none"), files=False)


@LATER
def test_diloco_may_have_graphs_whose_memory_the_exchange_cannot_take():
    check(job(GRAPHS), files=False)
    with_graphs, without = (measure(job(*options)).worst.memory.total for options in ([GRAPHS], []))
    assert with_graphs > without
