"""A job is measured at full scale without its hardware, as TorchTitan would build it, and leaves nothing behind."""

import dataclasses
import functools
import json
import logging
import os
import threading

import pytest
import torch
import torch.distributed as dist
from omegaconf import DictConfig
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard

from monarch_titan.config.loader import load
from monarch_titan.diloco.fragments import Fragment
from monarch_titan.diloco.outer_optimizer import outer_optimizer
from monarch_titan.diloco.outer_state import OuterState
from monarch_titan.errors import ConfigError
from monarch_titan.estimate import memory, throughput
from monarch_titan.estimate.job_fit import measure
from monarch_titan.options.sections import FaultTolerance
from monarch_titan.quorum import sum_check
from monarch_titan.titan import installed
from monarch_titan.titan.model import model_size
from monarch_titan.titan.model.model_parts import local
from tests.support.outer_steps import pseudo_gradient
from tests.support.titan import by_release, mesh_state, model_of, says, set_option

OPERATORS = pytest.mark.until(3, "later releases recompute named regions: see titan/v4/test_estimate.py")

pytestmark = pytest.mark.slow

LLAMA, MOE = ("llama3", "llama3_debugmodel"), ("deepseek_v3", "deepseek_v3_debugmodel")

# The Llama 3 debug model: hidden size 256, 6 layers of 852,480 parameters, 2048 words in and out, and the last norm.
LAYER, WORDS, NORM = 852_480, 2048 * 256, 256
TOTAL = 6 * LAYER + 2 * WORDS + NORM


def configure(base=LLAMA, *, ranks=8, layers=None, **options):
    """Return a configuration with the first ``layers`` layers. Options are given by path, with ``__`` for the dot."""
    options = {"training__local_batch_size": 4, "training__seq_len": 1024} | options
    arguments = [f"{path.replace('__', '.')}={json.dumps(value)}" for path, value in options.items()]
    name = DictConfig({"torchtitan": {"module": base[0], "config": base[1]}, "monarch": {"procs_per_host": ranks}})
    config = load(name, "torchtitan.attn_backend=flex", *arguments)
    del model_of(config).layers[layers or 1000 :]
    return config


def degrees(**values):
    names = {"tp": "tensor", "pp": "pipeline", "cp": "context", "ep": "expert"}
    names = {short: f"parallelism__{name}_parallel_degree" for short, name in names.items()}
    names["dp_replicate"] = "parallelism__data_parallel_replicate_degree"
    return {names.get(short, f"parallelism__{short}"): value for short, value in values.items()}


def items(config):
    """Bytes by item on the worst rank."""
    return measure(config).worst.memory.items


@pytest.fixture(scope="module")
def plain():
    return measure(configure())


# Shards --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ranks", [7, 8])
def test_first_and_last_rank_hold_what_fully_shard_gives_them(ranks):
    model = installed.meta_model(configure(ranks=ranks, layers=2))
    for rank in (0, ranks - 1):
        with model.on_rank(rank) as part:
            ours = {name: local(p).shape for name, p in part.modules[0].named_parameters()}
        by_hand = installed.meta_model(configure(ranks=ranks, layers=2)).whole
        dist.init_process_group("fake", rank=rank, world_size=ranks)
        try:
            mesh = init_device_mesh("cpu", (ranks,))
            for layer in by_hand.layers.values():  # stacked matrices are cut by their rows
                fully_shard(layer, mesh=mesh, shard_placement_fn=lambda each: Shard(max(0, each.ndim - 2)))
            fully_shard(by_hand, mesh=mesh)
            assert ours == {name: p.to_local().shape for name, p in by_hand.named_parameters()}
        finally:
            dist.destroy_process_group()


@pytest.mark.parametrize(
    ("base", "layout", "copies"),
    [
        (LLAMA, {}, 1),
        (LLAMA, {"dp_replicate": 2}, 2),
        (LLAMA, {"pp": 2}, 1),
        (LLAMA, {"cp": 2}, 1),
        (MOE, {"ep": 4}, 1),
        (MOE, {"ep": 2, "pp": 2, "dp_replicate": 2}, 2),
    ],
)
def test_ranks_together_hold_every_parameter_once_in_each_copy(base, layout, copies):
    model = installed.meta_model(
        configure(base, layers=2, **degrees(**layout), parallelism__pipeline_parallel_schedule="1F1B")
    )
    held = 0
    for rank in range(8):
        with model.on_rank(rank) as part:
            held += sum(local(p).numel() for module in part.modules for p in module.parameters())
    assert held == copies * sum(p.numel() for p in model.whole.parameters())


def test_stages_are_those_that_torchtitan_makes():
    scale = measure(configure(**degrees(pp=2), parallelism__pipeline_parallel_schedule="1F1B"))
    assert [group.rank for group in scale.groups] == [0, 4]
    assert [group.coordinates["pp"] for group in scale.groups] == [0, 1]
    assert [group.ranks for group in scale.groups] == [4, 4]
    assert [group.parameters for group in scale.groups] == [(3 * LAYER + WORDS) // 4, (3 * LAYER + WORDS + NORM) // 4]


# Memory --------------------------------------------------------------------------------------------------------------


def test_bytes_of_a_small_model_by_hand(plain):
    shard = TOTAL // 8
    assert plain.parameters == plain.active == TOTAL
    found = plain.worst.memory.items
    assert {name: found[name] for name in found if name not in ("activations", "logits", "buffers")} == {
        "parameters": 4 * shard,
        "gradients": 4 * shard,
        "optimizer states": 8 * shard,
        "outer state": 8 * shard,
        # Two layers in bf16, and head and norm, which are not resharded.
        "gathered parameters": 2 * (2 * LAYER + WORDS + NORM),
        "unreduced gradients": (2 + 4) * LAYER,
        "float8": 0,
        "exchange between replicas": 4 * (shard + 3 * -(-shard // 4096)),
    }
    # 4 * 1024 tokens in 8 chunks; bf16 logit, fp32 copy, log-probability, gradient; fp32 gradient of the hidden state.
    assert found["logits"] == 4096 // 8 * 2048 * 14 + 4096 * 256 * 4


@pytest.mark.parametrize(
    ("options", "copies", "snapshot"),
    [
        ({}, 36, 16),
        ({"fault_tolerance__outer_optimizer__momentum": 0.0}, 28, 12),
        ({"fault_tolerance__num_fragments": 2}, 40, 20),
        ({"fault_tolerance__fragment_update_alpha": 0.5}, 40, 20),
        ({"fault_tolerance__enable": False}, 24, 12),
    ],
)
def test_host_memory_in_bytes_per_parameter(options, copies, snapshot):
    rank = measure(configure(ranks=1, layers=1, **options)).worst
    assert (rank.memory.slots / rank.parameters, rank.memory.snapshot / rank.parameters) == (copies, snapshot)


def test_optimizer_and_outer_state_are_what_the_real_ones_keep(plain):
    """One rank alone, with the optimizers themselves on the CPU."""
    scale = measure(configure(ranks=1, layers=2))
    shapes = [p.shape for p in scale.model.parameters()]
    parameters = [torch.nn.Parameter(torch.zeros(shape)) for shape in shapes]
    fragment = Fragment(
        OuterState([("", p.data) for p in parameters], outer_optimizer(FaultTolerance()), torch.device("cpu"))
    )
    fragment.step(buffer := pseudo_gradient(fragment))
    outer = [*fragment.state.globals, *fragment.state.momentum()]
    for parameter in parameters:
        parameter.grad = torch.zeros_like(parameter)
    optimizer = torch.optim.AdamW(parameters, foreach=False)
    optimizer.step()
    states = [tensor for state in optimizer.state.values() for name, tensor in state.items() if name != "step"]
    found = scale.worst.memory.items
    assert found["optimizer states"] == sum(tensor.nbytes for tensor in states)
    assert found["outer state"] == sum(tensor.nbytes for tensor in outer)
    assert found["exchange between replicas"] == buffer.nbytes + sum_check.describe(buffer, 1).nbytes


@pytest.mark.parametrize(
    ("options", "changed"),
    [
        ({"training__dtype": "bfloat16"}, {"parameters": 0.5, "gradients": 0.5, "optimizer states": 0.5}),
        ({"optimizer__implementation": "fused_opt_states_bf16"}, {"optimizer states": 0.5}),
        ({"fault_tolerance__enable": False}, {"outer state": 0, "exchange between replicas": 0}),
        ({"fault_tolerance__semi_sync_method": "none"}, {"outer state": 0}),
        ({"fault_tolerance__semi_sync_method": "local_sgd"}, {"outer state": 0.5}),
        ({"fault_tolerance__outer_optimizer__momentum": 0.0}, {"outer state": 0.5}),
        ({"fault_tolerance__num_fragments": 4}, {"exchange between replicas": 0.25}),
        ({"float8_comm__between_replicas": True}, {"outer state": 1.5, "exchange between replicas": 1 + 33 / 128}),
        ({"float8_comm__between_replicas": True, "float8_comm__error_feedback": False}, {}),
        ({"float8_comm__between_replicas": True, "float8_comm__min_numel": TOTAL}, {}),
        ({"training__seq_len": 512}, {"activations": 0.5, "logits": 0.5, "buffers": 0.5}),
        ({"training__local_batch_size": 8}, {"activations": 2, "logits": 2}),
        (degrees(cp=2), {"activations": 0.5, "logits": 0.5}),
        (
            {"training__mixed_precision_param": "float32"},
            {"gathered parameters": 2, "unreduced gradients": 8 / 6, "activations": 2},
        ),
        (degrees(fsdp_reshard_after_forward="never"), {"gathered parameters": TOTAL / (2 * LAYER + WORDS + NORM)}),
        (degrees(fsdp_reshard_after_forward="always"), {"gathered parameters": 2 * LAYER / (2 * LAYER + WORDS + NORM)}),
    ],
    ids=" ".join,
)
def test_what_an_option_changes(plain, options, changed):
    before, after = plain.worst.memory.items, items(configure(**options))
    ratios = {name: after[name] / before[name] for name in before if before[name]}
    different = {name: ratio for name, ratio in ratios.items() if ratio != pytest.approx(1, rel=1e-4)}
    assert different == pytest.approx(changed, rel=1e-3)


def test_offloaded_state_is_in_the_hosts_memory(plain):
    scale = measure(configure(training__enable_cpu_offload=True))
    found = scale.worst.memory
    assert list(found.state) == ["buffers"] and not found.exchange
    assert (
        found.host == {name: size for name, size in plain.worst.memory.items.items() if name in found.host}
        and len(found.host) == 5
    )


def test_a_pipeline_keeps_all_gathered_and_all_gradients():
    """TorchTitan neither reshards nor reduces between the micro-batches of a step."""
    found = items(configure(**degrees(pp=2), parallelism__pipeline_parallel_schedule="1F1B"))
    stage = 3 * LAYER + WORDS
    assert found["gathered parameters"] == 2 * stage
    assert found["unreduced gradients"] == 4 * stage + (2 + 4) * LAYER


# Activations ---------------------------------------------------------------------------------------------------------


@functools.cache
def count(base, index, *, sequence_parallel=True, **options):
    model = installed.meta_model(configure(base, layers=2, **options))
    with model.on_rank(0) as part:
        return model_size.block(part.modules[0].layers[str(index)], sequence_parallel=sequence_parallel)


@OPERATORS
def test_elements_of_a_llama_block_by_hand():
    d, heads, f = 256, 16, 768  # the debug model: 16 heads of 16, as many for keys and values
    kept = count(LLAMA, 0)
    linears = 3 * d + 2 * f
    assert kept.everything == 4 * d + linears + d + 2 * heads + 2 * f
    assert kept.selected == d + (3 * d + f + d) + d + 2 * heads, "every second product: wqkv, w1 and w2"
    assert kept.input == d


def test_elements_of_a_mixture_block_by_hand():
    d, heads, nope, rope, v, rank, f = 256, 16, 128, 64, 128, 512, 256
    linears = heads * (nope + rope) + rank + rope + heads * (nope + v)
    attention = heads * v + 2 * heads + heads * (nope + rope)
    routed, shared, router = 3 * (3 * d + 4 * f), 4 * 2 * f, 8
    assert count(MOE, 1).everything == 4 * d + rank + linears + attention + routed + shared + router
    alone, together = count(MOE, 1), count(MOE, 1, **degrees(ep=4))
    assert together.selected - alone.selected == 3 * 2 * d  # what all-to-all delivers
    assert together.everything == alone.everything


@OPERATORS
def test_checkpointing_more_keeps_less(plain):
    tokens, size = 4 * 1024, 2
    kept = count(LLAMA, 0)

    def found(mode):
        return items(configure(activation_checkpoint__mode=mode, compile__enable=mode == "memory_budget"))[
            "activations"
        ]

    assert found("none") == 6 * kept.everything * tokens * size
    assert found("full") == (6 * kept.input + kept.everything) * tokens * size
    between = (kept.input + kept.everything) / 2
    assert found("memory_budget") == (6 * between + kept.everything) * tokens * size
    assert plain.worst.memory.items["activations"] == (6 * kept.selected + kept.everything) * tokens * size


@pytest.mark.parametrize(
    ("schedule", "batch", "in_flight"),
    [("1F1B", 4, (2, 1)), ("GPipe", 4, (4, 4)), ("1F1B", 2, (2, 1)), ("Interleaved1F1B", 4, (2.5, 1.5))],
)
def test_micro_batches_in_flight(schedule, batch, in_flight):
    """Played through the schedule: the first stage waits longest for its backward passes."""
    options = {"parallelism__pipeline_parallel_schedule": schedule, "training__local_batch_size": batch}
    parts = [["tok_embeddings", "layers.0", "layers.1", "layers.2"], ["layers.3", "layers.4", "layers.5", "norm"]]
    if schedule.startswith("Inter"):
        parts = [["layers.0"], ["layers.1"], ["layers.2"], ["layers.3"]]  # one layer a stage: halves of a rank's two
    config = configure(**degrees(pp=2), **options, activation_checkpoint=None)
    set_option(config, "parallelism.module_fqns_per_model_part", parts)
    layer = count(LLAMA, 0).everything * 1024 * 2
    layers = 2 if schedule.startswith("Inter") else 3
    found = [group.memory.training["activations"] / layer / layers for group in measure(config).groups]
    assert found == pytest.approx(list(in_flight))


# Rules ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("base", "ranks", "options", "message"),
    [
        (
            LLAMA,
            3,
            {**degrees(tp=3), "training__seq_len": 1536},
            "parallelism.tensor_parallel_degree must divide the 16 attention heads of the model, got 3.",
        ),
        (MOE, 3, degrees(ep=3), "parallelism.expert_parallel_degree must divide the 8 experts of the model, got 3."),
        (
            LLAMA,
            9,
            {**degrees(pp=9, pipeline_parallel_schedule="1F1B"), "training__local_batch_size": 9},
            "parallelism.pipeline_parallel_degree must make at most 8 stages for 6 layers; with "
            '"1F1B" it makes 9, got 9.',
        ),
        (
            LLAMA,
            5,
            degrees(pp=5, pipeline_parallel_schedule="Interleaved1F1B"),
            "parallelism.pipeline_parallel_degree must make at most 8 stages for 6 layers; with "
            '"Interleaved1F1B" it makes 10, got 5.',
        ),
        (
            LLAMA,
            2,
            degrees(pp=2, pipeline_parallel_schedule="1F1B", pipeline_parallel_microbatch_size=4),
            by_release("training.local_batch_size", "num_pp_microbatches") + " must make at least 2 micro-batches",
        ),
        (
            LLAMA,
            2,
            degrees(pp=2, pipeline_parallel_microbatch_size=3),
            by_release("training.local_batch_size (4) must be evenly divisible by", "must be a multiple of"),
        ),
        (
            LLAMA,
            2,
            degrees(pp=2, pipeline_parallel_schedule="2F2B"),
            by_release(
                'must be a schedule that torch knows, got "2F2B".', "Invalid parallelism.pipeline_parallel_schedule"
            ),
        ),
        (
            LLAMA,
            2,
            degrees(pp=2, module_fqns_per_model_part=[["layers.0"]]),
            "parallelism.module_fqns_per_model_part must have a multiple of pipeline_parallel_degree (2) parts, got 1.",
        ),
    ],
)
def test_degrees_that_do_not_fit(base, ranks, options, message):
    with pytest.raises(ConfigError) as refused:
        measure(configure(base, ranks=ranks, **options))
    assert says(refused.value, message)


def test_what_only_torchtitan_knows_is_a_users_mistake_too():
    with pytest.raises(ConfigError, match=by_release("trained this way: .*maximum", "exceeds max context length")):
        measure(configure(training__seq_len=10**6))
    assert not dist.is_initialized()


# GPUs ----------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("given", "meant"), [("MI300", "MI300X"), ("H100", "H100-80GB")])
def test_a_gpu_is_found_by_name_in_any_case(given, meant):
    assert throughput.capacity("mi300x") == throughput.capacity("MI300X") == int(191.69 * 2**30)
    with pytest.raises(ConfigError) as refused:
        throughput.capacity(given)
    assert str(refused.value) == (
        "monarch.target_gpu must be one of A100-80GB, H100-80GB, H200, B200, MI300X, MI325X, MI355X, "
        f'got "{given}"; did you mean {meant}?'
    )


def test_shortage_names_what_takes_most_and_what_would_help(plain):
    assert plain.shortage() is None  # no GPU is named
    assert dataclasses.replace(plain, gpu="H100-80GB").shortage() is None
    states = {"parameters": 10 * 2**30, "optimizer states": 200 * 2**30}
    fat = dataclasses.replace(plain.worst, memory=memory.RankMemory(state=states, training={}, exchange={}))
    assert dataclasses.replace(plain, gpu="H200", groups=[*plain.groups, fat]).shortage() == (
        'monarch.target_gpu "H200" has 139.72 GiB, and rank 0 of each replica needs 210.00 GiB. The largest item is '
        '200.00 GiB for its optimizer states. Smaller with: optimizer.implementation = "fused_opt_states_bf16"; more '
        "monarch.hosts_per_replica, with parallelism.data_parallel_shard_degree = -1; "
        "training.enable_cpu_offload = true."
    )


def test_outer_state_that_is_held_on_the_gpu_is_advised_to_leave_it(plain):
    remedy = 'fault_tolerance.outer_state = "auto"'
    assert measure(configure(fault_tolerance__outer_state="gpu")).advice["outer state"][0] == remedy
    assert remedy not in plain.advice["outer state"]


def test_the_gpu_is_taken_from_the_configuration():
    config = configure(monarch__target_gpu="H200")
    assert measure(config).gpu == "H200"
    config.monarch.target_gpu = "Voodoo 2"
    with pytest.raises(ConfigError, match=r"^monarch.target_gpu must be one of "):
        measure(config)


# Nothing stays behind ------------------------------------------------------------------------------------------------


def remembered():
    """Operations whose meshes DTensor would give out again."""
    return DTensor._op_dispatcher.sharding_propagator.propagate_op_sharding.cache_info().currsize


def state():
    return {
        "initialised": dist.is_initialized(),
        "titan": mesh_state(),
        "logging": (logging.root.manager.disable, logging.root.level),
        "threads": threading.active_count(),
        "environment": dict(os.environ),
        "default dtype": torch.get_default_dtype(),
        "default device": torch.get_default_device(),
    }


def test_nothing_stays_behind_and_a_second_time_gives_the_same():
    config = configure(MOE, layers=2, **degrees(pp=2, ep=2))
    before, said = state(), repr(model_of(config))
    first = measure(config)
    assert state() == before
    assert repr(model_of(config)) == said
    assert measure(config) == first
    assert state() == before and remembered() == 0


def test_a_process_of_a_job_is_not_made_a_rank_of_another(plain):
    """And a real process group works after all the false ones."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        with pytest.raises(ConfigError, match="cannot pretend"):
            measure(configure())
        model = torch.nn.Linear(4, 4)
        fully_shard(model, mesh=init_device_mesh("cpu", (1,)))
        model(torch.ones(1, 4)).sum().backward()
        assert model.weight.grad is not None
    finally:
        dist.destroy_process_group()
