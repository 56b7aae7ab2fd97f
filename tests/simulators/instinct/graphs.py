"""Compiled graphs that run one operator at a time, and a record of each trainer's compilations and kernels.

If the working directory has a folder ``counts``, each trainer keeps its ``COUNTS`` there. If it has a folder ``code``,
Inductor also generates the code of each graph for gfx942, and stores it there.
"""

import contextlib
import copy
import functools
import json
import os
import sys
from collections import Counter, defaultdict
from pathlib import Path
from unittest import mock

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from tests.simulators.instinct import AfterImport

COUNTS = defaultdict(Counter)
"""Kind, such as ``graphs`` -> name -> number."""


def install():
    AfterImport("torch._inductor.compile_fx", _replace_backend)
    register_optimizer_step_post_hook(_write_counts)


def read_counts(folder):
    """Return the counts of each process that has taken an optimizer step."""
    records = [json.loads(path.read_text()) for path in (folder / "counts").glob("*.json")]
    return [defaultdict(Counter, {kind: Counter(numbers) for kind, numbers in each.items()}) for each in records]


def _write_counts(*_):
    if Path("counts").is_dir():
        COUNTS["graph breaks"] = torch._dynamo.utils.counters["graph_break"]
        partial = Path("counts", str(os.getpid()))
        partial.write_text(json.dumps(COUNTS), encoding="utf-8")
        partial.replace(partial.with_suffix(".json"))


def _replace_backend(inductor):
    compile_fx = inductor.compile_fx

    @functools.wraps(compile_fx)
    def without_code(*arguments, **keywords):
        if "inner_compile" not in keywords:  # otherwise it has called itself
            function = torch._dynamo.symbolic_convert.InstructionTranslator.current_tx().f_code
            COUNTS["graphs"][function.co_qualname] += 1
            keywords["inner_compile"] = _interpreted
        return compile_fx(*arguments, **keywords)

    inductor.compile_fx = without_code
    torch._inductor.config.fx_graph_cache = False
    torch._functorch.config.enable_autograd_cache = False
    torch._inductor.config.shape_padding = False  # it would time products


def _interpreted(graph, inputs, **options):
    operators = copy.deepcopy(graph.graph)  # Inductor's passes change the original
    for node in operators.find_nodes(op="call_function", target=torch.ops.prims.device_put.default):
        node.args = node.args[:2]  # without non_blocking: Inductor's code waits for each copy to the host
    module = torch.fx.GraphModule(graph, operators)
    if Path("code").is_dir() and os.environ.get("RANK") == "0":
        _store_code(graph, inputs, options)

    def run(arguments):
        return module.forward(*arguments)

    run._boxed_call = True
    return run


class _CodeIsStored(BaseException):
    """Ends Inductor's work before it loads the code onto a GPU."""


def _store_code(graph, inputs, options):
    def store(lowering):
        wrapper, _ = lowering.codegen()
        Path("code", f"graph_{len(os.listdir('code'))}.py").write_text(wrapper.value, encoding="utf-8")
        raise _CodeIsStored

    with (
        mock.patch("torch._inductor.graph.GraphLowering.compile_to_module", store),
        torch._inductor.config.patch(max_autotune=False),  # it would time kernels
        torch._guards.TracingContext.report_output_strides(),  # keeps Inductor's layouts from the interpreted graph
        contextlib.suppress(_CodeIsStored),
    ):
        sys.modules["torch._inductor.compile_fx"].compile_fx_inner(graph, inputs, **options)
