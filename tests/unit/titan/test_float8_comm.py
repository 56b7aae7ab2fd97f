"""Where [float8_comm] reaches into a trainer."""

import torch

from monarch_titan.config.loader import base_config
from monarch_titan.float8.counters import counter
from monarch_titan.options.sections import Base, Float8Comm
from monarch_titan.titan import installed
from monarch_titan.training.metrics import Float8Traffic


def config(**options):
    config = base_config(Base(module="deepseek_v3", config="deepseek_v3_debugmodel"))
    installed.trainer().prepare(config)  # on TorchTitan 0.3, that adds the overrides for a CPU
    config.float8_comm = Float8Comm(**options)
    return config


def test_dispatchers_are_swapped_once():
    built = config(expert_dispatch=True, format="int8")
    built.parallelism.expert_parallel_degree = 2
    before = list(built.override.imports)
    installed.trainer().prepare(built)
    installed.trainer().prepare(built)
    assert built.override.imports == [
        *before,
        (f"monarch_titan.titan.{installed.version()}.float8_dispatch.float8_dispatch", {"element": "int8"}),
    ]


def test_nothing_is_swapped_without_dispatch():
    built = config(all_gather=True)
    before = list(built.override.imports)
    installed.trainer().prepare(built)
    assert built.override.imports == before


def test_traffic_is_what_came_since_the_last_question():
    counter.cache_clear()
    traffic, gathered = Float8Traffic(), counter("all_gather")
    assert traffic.since() == {}
    for sent, plain in ((132, 512), (264, 1024)):
        gathered.add(sent, plain)
        with gathered.timed(torch.device("cpu")):
            torch.ones(100_000).cumsum(0)
        moved = traffic.since()
        assert moved["all_gather"].pop("seconds") > 0
        assert moved == {"all_gather": {"bytes": sent, "plain_bytes": plain}}
    assert traffic.since() == {}


def test_traffic_before_the_first_question_counts_too():
    counter.cache_clear()
    counter("dispatch").add(1, 2)
    assert Float8Traffic().since()["dispatch"]["bytes"] == 1
    counter.cache_clear()
