"""What TorchTitan 0.5 has added or moved: it works with replicas, or is refused by its name."""

import json
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch

from monarch_titan.config.checks import check
from monarch_titan.config.loader import load
from monarch_titan.config.option_warnings import notes
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.titan import compat, installed, moved_names
from monarch_titan.titan.base_adapter import BaseAdapter
from monarch_titan.titan.model.trained_model import merge_adapters
from tests.support import python_with

pytestmark = pytest.mark.since(5, "features of 0.5")

FLAVORS = """
import json, sys
from monarch_titan.options.sections import Base
from monarch_titan.titan import installed
from monarch_titan.titan.hf.transformers_config import describe
bases = (Base(module=module, flavor=flavor) for module, flavor in json.loads(sys.argv[1]))
models = (installed.titan_options(installed.base_configs().base_config(base)).model for base in bases)
print(json.dumps([(describe(model) or {}) | {"max_position_embeddings": 0} for model in models]))
"""


def test_each_flavor_of_a_short_name_is_the_model_of_0_3(monkeypatch, capsys):
    python = python_with(3)
    modules = ("llama3", "qwen3", "deepseek_v3", "gpt_oss")
    flavors = [
        (module, flavor) for module in modules for flavor in moved_names.imported(f"models.{module}.MODEL_FLAVORS")
    ]
    argument = json.dumps([each for each in flavors if not each[1].startswith("debugmodel_")])
    expected = subprocess.check_output([python, "-c", FLAVORS, argument], text=True, timeout=200)
    monkeypatch.setattr(sys, "argv", ["", argument])
    exec(FLAVORS, {})
    assert json.loads(capsys.readouterr().out) == json.loads(expected.splitlines()[-1])


def reloaded(config, folder):
    (folder / "config.toml").write_text(text := to_toml(config))
    assert "replaced in Python" not in text
    return load(folder / "config.toml")


@pytest.mark.parametrize(
    ("options", "trace", "snapshots"),
    [
        ("profile_freq=2", None, None),
        ("enable_profiling=true profile_freq=8", ("Kineto", 8), None),
        ("enable_memory_snapshot=true profile_freq=2", None, 2),
        ("enable_memory_snapshot=true memory_snapshot_freq=5 enable_profiling=true", ("Kineto", 10), 5),
        ("enable_profiling=true cuspy.trace_format=pftrace cuspy.enable_event_node_ids=false", ("Cuspy", 10), None),
        ("trace.freq=7 memory_snapshot.max_entries=9", ("Kineto", 7), 10),
        ("trace.freq=7 trace=null", None, None),
    ],
)
def test_profilers_follow_the_options_of_either_release(tmp_path, options, trace, snapshots):
    config = load("llama3_debug", *(f"profiler.{each}" for each in options.split()))
    tracer = config.profiler.trace
    assert (tracer and (type(tracer).__qualname__.removesuffix("TraceProfiler.Config"), tracer.freq)) == trace
    assert getattr(config.profiler.memory_snapshot, "freq", None) == snapshots
    assert reloaded(config, tmp_path).profiler == config.profiler


def test_traces_are_numbered_by_the_step_after_healing(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    with load("llama3_debug", "profiler.trace.freq=5").profiler.build(base_folder=str(tmp_path)) as profiler:
        compat.advance_profiler(profiler, 40)
        for _ in range(5):
            profiler.step()
    assert [each.name for each in tmp_path.glob("profiling/traces/*")] == ["iteration_45"]


def test_skipped_validation_can_restore_the_clock_of_the_throughput():
    monitor = moved_names.imported("observability.metrics.build_device_memory_monitor")()
    processor = load("llama3_debug").metrics.build(parallelism_context=None, device_memory_monitor=monitor)
    before = dict(vars(processor))
    counters = BaseAdapter.throughput_counters(SimpleNamespace(metrics_processor=processor))
    processor.reset()
    assert vars(processor) != before == vars(processor) | counters


def test_new_names_apply_and_are_stored(tmp_path):
    options = ("model.max_context_length=64", "precision.reduce_dtype=bfloat16", "model.local_compile.regions=[rope]")
    config = reloaded(load("llama3_debug", *options, "loss.loss_fn.z_loss_weight=0.5"), tmp_path)
    view = installed.titan_options(config)
    assert (view.seq_len, view.reduce_bytes, config.loss.loss_fn.z_loss_weight) == (64, 2, 0.5)
    assert config.model.layers[0].attention.rope.max_context_length == 64
    assert config.model.local_compile.regions == ["rope"]


def test_context_length_beyond_rope_gets_a_note():
    config = load("llama3_debug", "training.seq_len=32")
    assert not any("RoPE" in note for note in notes(config))
    config.model.max_context_length = 64
    assert any("is 64, but RoPE has 32 positions" in note for note in notes(config))


def test_policy_of_single_blocks_is_stored_and_gets_a_note(tmp_path):
    option = 'activation_remat.block_overrides=[{blocks:["layers.0"],save_regions:[]}]'
    config = reloaded(load("llama3_debug", "activation_remat.mode=selective", option), tmp_path)
    assert config.activation_remat.block_policy("layers.0").save_regions == []
    assert "the estimates of memory and speed ignore activation_remat.block_overrides" in notes(config)


@pytest.mark.parametrize("replicas", [False, True])
def test_own_logger_gets_a_note_unless_replicas_write_to_it(replicas):
    config = load("llama3_debug", "metrics.enable_tensorboard=true", f"monarch.tracker.replicas={replicas}")
    config.metrics.loggers.append(moved_names.imported("observability.metrics.BaseLogger").Config())
    named = [note.split()[1] for note in notes(config) if note.startswith("metrics.loggers")]
    assert named == ([] if replicas else ["BaseLogger"])


@pytest.mark.parametrize(
    "option",
    [
        "optim.optimizer.optimizers.0.moment_cpu_offload_fraction=0.5",
        "metrics.loggers=[{}]",
        "dataloader.balancer={window_size:4}",
        "profiler.kernel_spans={steps_per_file:4}",
    ],
)
def test_option_is_refused_by_its_name(option):
    with pytest.raises(ConfigError, match=f"{option.partition('=')[0]} must"):
        check(load("llama3_debug", "dataloader.dataset=c4", option), files=False)


def test_classes_are_refused_by_their_options():
    config = load("llama3_debug", "dataloader.dataset=c4", "checkpoint.enable=true")
    config.dataloader.balancer = moved_names.imported("components.data.balancing.LocalBalancer").Config()
    check(config, files=False)
    config.dataloader.balancer = moved_names.imported("components.data.balancing.GlobalBalancer").Config()
    with pytest.raises(ConfigError, match=r"dataloader\.balancer must .* got GlobalBalancer"):
        check(config, files=False)
    config.checkpointer.model_param_checkpoint_type_map = moved_names.imported("config.CallableFunction").Config(fn=str)
    with pytest.raises(ConfigError, match="model_param_checkpoint_type_map must"):
        check(config, files=False)


@pytest.mark.parametrize("name", ["w13", "w2"])
def test_adapters_that_experts_share_are_merged(name):
    config = load("deepseek_v3_debug")
    installed.cpu().adapt_to_device(config)
    lora = moved_names.imported("config.transform.LoRATransform")(rank=8, alpha=8, expert_adapter_layout="shared_outer")
    experts = lora.transform(config.model.layers[1].feed_forward.routed_experts)
    model = torch.nn.ModuleDict({name: getattr(experts, name).build()}).requires_grad_(False)
    torch.manual_seed(0)
    for parameter in model.parameters():
        parameter.normal_(std=0.1)
    layer = model[name]
    rows = torch.randn(len(layer.weight), layer.in_features).bfloat16()
    expected = layer(rows, torch.arange(1, len(rows) + 1, dtype=torch.int32))
    tensors = model.state_dict()
    merged = merge_adapters(tensors, {name: 1.0}, model.to("meta"))[f"{name}.weight"]
    torch.testing.assert_close(
        torch.einsum("e...i,ei->e...", merged, rows.float()), expected.float(), atol=0.05, rtol=0.01
    )
