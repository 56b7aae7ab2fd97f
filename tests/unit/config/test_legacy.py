"""Every key of a file for TorchTitan 0.1 or 0.2 keeps its meaning, and none is dropped silently."""

import re
from pathlib import Path

import pytest
import tomli

from monarch_titan.config import legacy, legacy_options
from monarch_titan.config.checks import check
from monarch_titan.config.legacy_options import FLUX, TABLE
from monarch_titan.config.loader import find, load, load_given
from monarch_titan.errors import ConfigError
from monarch_titan.options.given import NO_EFFECT
from monarch_titan.titan import installed
from tests.support.legacy import FILES, OLD_FLUX, legacy_file
from tests.support.titan import by_release, model_of, option, says

MODEL = '[model]\nname = "llama3"\nflavor = "debugmodel"\n'


@pytest.fixture
def write(tmp_path):
    def write(text, name="run.toml"):
        path = tmp_path / name
        path.write_text(text)
        return path

    return write


def at(config, name):
    value = option(config, name)
    return list(value) if isinstance(value, tuple) else value


def keys_of(table, prefix=""):
    for name, value in table.items():
        if isinstance(value, dict):
            yield from keys_of(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value


# The table ----------------------------------------------------------------------------------------------------------


def test_the_files_hold_every_key_of_the_table():
    held = {key for file in FILES.glob("*.toml") for key, _ in keys_of(tomli.loads(file.read_text()))}
    # Of experiments, of versions between two releases, or without a reader in any version that wrote TOML files.
    experiments = {key for key, rule in TABLE.items() if re.match(r"only \w+ reads it", rule.reason)}
    assert (TABLE.keys() | FLUX.keys()) - held - experiments == {
        "checkpoint.model_weights_only",
        "eval.batch_size",
        "eval.classifier_free_guidance_scale",
        "eval.dataset",
        "eval.enable_classifier_free_guidance",
        "float8.moe_fqns_prototype",
        "mx.moe_fqns_prototype",
        "mx.mxfp8_dim1_cast_kernel_choice",
        "validation.enabled",
        "job.config_file",
        "quantize.linear.float8.force_recompute_fp8_weight_in_bwd",
        "validation.eval_freq",
    }


@pytest.mark.parametrize(
    "name", ["torchtitan_0_1", "torchtitan_0_2", *(pytest.param(name, marks=OLD_FLUX) for name in ("flux", "flux_0_1"))]
)
def test_every_key_ends_in_a_row_and_what_is_applied_is_in_the_configuration(name, tmp_path):
    loaded = load_given(find(legacy_file(name, tmp_path)))
    rows = {}
    for row in loaded.rows:
        rows.setdefault(row.old, []).append(row)
    for key, _ in keys_of(tomli.loads((FILES / f"{name}.toml").read_text())):
        assert key in rows, key
        assert all(row.status in ("applied", "not applied") for row in rows[key]), rows[key]
        assert all(row.reason for row in rows[key] if row.status == "not applied"), rows[key]
    for row in loaded.rows:
        if (
            row.status == "applied"
            and row.new
            and not row.new.endswith(
                (".mode", "checkpointer.enable", "trace.enable", "snapshot.enable", "_balancer", "_load_balance")
            )
        ):
            assert at(loaded.config, row.new) == row.value, row


# What facts and TorchTitan's release notes say of each moved option: old key, a value, new path, new value.
MOVED = [
    ("job.dump_folder", '"x"', "dump_folder", "x"),
    ("job.description", '"x"', "monarch.description", "x"),
    ("job.print_config", "true", "debug.print_config", True),
    ("job.print_args", "true", "debug.print_config", True),
    ("job.save_config_file", '"x"', "debug.save_config_file", "x"),
    ("profiling.profile_freq", "30", "profiler.profile_freq", 30),
    ("metrics.log_freq", "3", "metrics.log_freq", 3),
    ("comm.init_timeout_seconds", "3", "comm.init_timeout_seconds", 3),
    ("compile.enable", "true", "compile.enable", True),
    ("debug.seed", "3", "debug.seed", 3),
    ("model.hf_assets_path", '"x"', "hf_assets_path", "x"),
    ("model.tokenizer_path", '"a/b/tokenizer.model"', "hf_assets_path", "a/b"),
    ("model.tokenizer_path", '"tokenizer.json"', "hf_assets_path", "."),
    ("model.tokenizer_path", '"a/b"', "hf_assets_path", "a/b"),
    ("optimizer.name", '"Adam"', "optimizer.param_groups.0.optimizer_name", "Adam"),
    ("optimizer.lr", "0.5", "optimizer.param_groups.0.optimizer_kwargs.lr", 0.5),
    ("optimizer.eps", "0.5", "optimizer.param_groups.0.optimizer_kwargs.eps", 0.5),
    ("optimizer.weight_decay", "0.5", "optimizer.param_groups.0.optimizer_kwargs.weight_decay", 0.5),
    ("optimizer.beta1", "0.5", "optimizer.param_groups.0.optimizer_kwargs.betas", [0.5, 0.95]),
    ("optimizer.beta2", "0.5", "optimizer.param_groups.0.optimizer_kwargs.betas", [0.9, 0.5]),
    ("lr_scheduler.lr_min", "0.1", "lr_scheduler.min_lr_factor", 0.1),
    ("training.dataset", '"c4"', "dataloader.dataset", "c4"),
    ("training.dataset_path", '"x"', "dataloader.dataset_path", "x"),
    ("training.compile", "true", "compile.enable", True),
    ("training.seed", "3", "debug.seed", 3),
    (
        "parallelism.module_fqns_per_model_part",
        '[["a"], ["output"]]',
        "parallelism.module_fqns_per_model_part",
        [["a"], ["lm_head"]],
    ),
    ("checkpoint.enable_checkpoint", "true", "checkpoint.enable", True),
    ("checkpoint.last_save_model_weights_only", "false", "checkpoint.last_save_model_only", False),
    ("float8.filter_fqns", '["output"]', "torchtitan.converters.float8_linear.filter_fqns", ["lm_head"]),
    (
        "quantize.linear.float8.filter_fqns",
        '["output", "x"]',
        "torchtitan.converters.float8_linear.filter_fqns",
        ["lm_head", "x"],
    ),
    ("fault_tolerance.process_group", '"nccl"', "fault_tolerance.process_group", "auto"),
    ("fault_tolerance.process_group", '"gloo"', "fault_tolerance.process_group", "gloo"),
    ("validation.freq", "3", "validator.freq", 3),
    ("validation.dataset", '"c4"', "validator.dataloader.dataset", "c4"),
]


@pytest.mark.parametrize(("old", "value", "new", "now"), MOVED)
def test_moved_option(write, old, value, new, now):
    section, _, key = old.rpartition(".")
    model = MODEL if section != "model" else f"{MODEL}{key} = {value}\n"
    table = f"[{section}]\n{key} = {value}\n" if section != "model" else ""
    switches = [
        f"{each}.enable=true" for each in ("checkpoint", "validator") if new.startswith(each) and "enable" not in new
    ]
    switches += ["profiler.enable_profiling=true"] if new.startswith("profiler") else []
    assert at(load(write(model + table), *switches), new) == now


def test_quantized_weights_lie_beside_the_tokenizer_unless_a_path_is_given(write):
    text = f"{MODEL}hf_assets_path = 'assets'\n[checkpoint]\nenable = true\ninitial_load_in_hf = true\n"
    text += "initial_load_in_hf_quantized = true\n"
    assert option(load(write(text)), "checkpoint.initial_load_path") == str(Path.cwd() / "assets")
    assert option(load(write(text), "checkpoint.initial_load_path=/other"), "checkpoint.initial_load_path") == "/other"


@pytest.mark.parametrize(
    ("text", "key", "reason"),
    [
        (
            "[parallelism]\nenable_async_tensor_parallel = true\n",
            "parallelism.enable_async_tensor_parallel",
            "parallelism.tensor_parallel_degree = 1",
        ),
        (
            '[parallelism]\nexpert_parallel_comm_backend = "standard"\n',
            "parallelism.expert_parallel_comm_backend",
            'model.name = "llama3"',
        ),
        (
            "[activation_checkpoint]\nmemory_budget = 0.5\n",
            "activation_checkpoint.memory_budget",
            'activation_checkpoint.mode = "selective"',
        ),
        (
            "[fault_tolerance]\nnum_fragments = 2\n",
            "fault_tolerance.num_fragments",
            'fault_tolerance.semi_sync_method = "none"',
        ),
        (
            "[fault_tolerance]\nmin_replica_size = 2\n",
            "fault_tolerance.min_replica_size",
            "fault_tolerance.enable = false",
        ),
    ],
)
def test_options_that_meant_nothing_are_not_refused(write, text, key, reason):
    loaded = load_given(find(write(MODEL + text)))
    check(loaded.config, files=False)
    (said,) = (row.reason for row in loaded.rows if row.old == key)
    assert said == f"it has no effect with {reason}"


def test_values_that_only_the_old_versions_took(write):
    text = '[fault_tolerance]\nenable = true\nsemi_sync_method = "DiLoCo"\nmin_replica_size = 1\nnum_fragments = 5\n'
    config = load(write(MODEL + text + '[checkpoint]\nenable = true\ninitial_load_path = "outputs/seed"\n'))
    assert (config.fault_tolerance.semi_sync_method, config.fault_tolerance.num_fragments) == ("diloco", 5)
    assert config.monarch.min_replicas == 1
    assert option(config, "checkpoint.initial_load_path") == str(Path.cwd() / "outputs/seed")


def test_async_tensor_parallelism_belongs_to_compile(write):
    text = "[compile]\nenable = true\n[parallelism]\nenable_async_tensor_parallel = true\ntensor_parallel_degree = 2"
    assert option(load(write(MODEL + text)), "compile.enable_async_tensor_parallel")


def test_communication_of_experts_is_the_models(write):
    text = '[model]\nname = "deepseek_v3"\n[parallelism]\nexpert_parallel_comm_backend = "hybridep"\n'
    config = load(write(text))
    assert config.torchtitan.moe_comm_backend == "hybridep"
    assert "HybridEP" in repr(model_of(config))


@pytest.mark.parametrize(
    ("mode", "policy"),
    [
        ("selective", by_release("SelectiveAC.Config", "DefaultActivationRematConfig")),
        ("full", by_release("FullAC.Config", "FullActivationRematConfig")),
        pytest.param("memory_budget", "MemoryBudgetAC.Config", marks=pytest.mark.until(3, "no memory budget")),
        ("none", "NoneType"),
    ],
)
def test_modes_of_activation_checkpointing(write, mode, policy):
    compiled = "[compile]\nenable = true\n"  # a memory budget needs it
    config = load(write(f'{MODEL}{compiled}[activation_checkpoint]\nmode = "{mode}"\n'))
    assert type(option(config, "activation_checkpoint")).__qualname__ == policy


# Defaults -----------------------------------------------------------------------------------------------------------


def test_omitted_options_get_legacy_defaults(write):
    config = load(write(MODEL))
    arguments = {"lr": 8e-4, "betas": (0.9, 0.95), "eps": 1e-8, "weight_decay": 0.1}
    expected = {f"optimizer.param_groups.0.optimizer_kwargs.{name}": value for name, value in arguments.items()}
    expected |= {"training.steps": 10_000, "training.seq_len": 2048, "training.local_batch_size": 8}
    expected |= {"training.disable_cuda_graphs": True, "parallelism.expert_parallel_degree": 1}
    expected |= {"dataloader.dataset": "c4_test", "lr_scheduler.warmup_steps": 200}
    expected |= {"optimizer.param_groups.0.optimizer_name": "AdamW"}
    assert {name: option(config, name) for name in expected} == expected
    traced = load(write(MODEL + "[profiling]\nenable_profiling = true\n"))
    assert option(traced, "profiler.save_traces_folder") == "profile_traces"
    assert type(option(config, "activation_checkpoint")).__qualname__.startswith(by_release("Selective", "Default"))


def test_the_file_and_not_todays_recipe_says_what_is_left_out(write):
    """TorchTitan's own deepseek_v3_671b has expert_parallel_degree 2 and 2,000 steps of warm-up."""
    config = load(write('[model]\nname = "deepseek_v3"\nflavor = "671B"\n'))
    assert (config.parallelism.expert_parallel_degree, option(config, "lr_scheduler.warmup_steps")) == (1, 200)
    assert config.loss.loss_fn.global_vocab_size == 129_280


def test_replicas_are_joined_by_default_only_where_monarch_is_asked_for(write):
    section = "[fault_tolerance]\nfragment_sync_delay = 0\n"
    alone = load(write(MODEL + section)).fault_tolerance
    assert (alone.enable, alone.semi_sync_method, alone.process_group_timeout_ms) == (False, "none", 10_000)
    joined = load(write(MODEL + section + "[monarch]\nnum_replicas = 2\n")).fault_tolerance
    assert (joined.enable, joined.semi_sync_method, joined.sync_steps) == (True, "diloco", 5)


def test_who_gives_steps_between_outer_steps_means_outer_steps(write):
    assert load(write(MODEL + "[fault_tolerance]\nsync_steps = 10\n")).fault_tolerance.semi_sync_method == "diloco"


def test_without_a_section_the_replicas_are_joined_as_anywhere_here(write):
    ours = load(write(MODEL + "[monarch]\nnum_replicas = 2\n"))
    assert (ours.fault_tolerance.semi_sync_method, ours.fault_tolerance.sync_steps) == ("diloco", 20)


def test_without_monarch_there_is_one_replica_and_nothing_to_join(write):
    config = load(write(MODEL))
    assert (config.monarch.num_replicas, config.fault_tolerance.enable) == (1, False)


# Models and converters ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "flavor", "expected"),
    [
        ("llama3", "8B_varlen", ("llama3", "8B", "varlen")),
        ("llama3", "debugmodel_flex_attn", ("llama3", "debugmodel", "flex")),
        ("llama3_ft", "debugmodel", ("llama3", "debugmodel", "flex")),
        ("gpt_oss", "20b", ("gpt_oss", "20b", "flex")),
        ("qwen3", "debugmodel_moe", ("qwen3", "debugmodel_moe", "flex")),
    ],
)
def test_model_and_its_attention(write, name, flavor, expected):
    config = load(write(f'[model]\nname = "{name}"\nflavor = "{flavor}"\n'))
    base = config.torchtitan
    assert (base.module, base.flavor, base.attn_backend) == expected
    assert installed.titan_options(config).model_name == " ".join(expected[:2])


@pytest.mark.parametrize("name", legacy_options.UNSUPPORTED_MODELS)
def test_models_without_a_home_are_refused_by_name(write, name):
    with pytest.raises(
        ConfigError, match=rf"run\.toml:2: model\.name must be one of .*: TorchTitan 0\.3 has .*'{name}'"
    ):
        load(write(f'[model]\nname = "{name}"\n'))


@pytest.mark.parametrize(
    ("converters", "enabled"),
    [
        ('["float8"]', {"float8_linear": True}),
        ('["quantize.linear.float8"]', {"float8_linear": True}),
        ('"quantize.grouped_mm.float8"', {"float8_grouped_experts": True}),
        ('["quantize.grouped_mm.mx"]', {"mxfp8_grouped_experts": True}),
        ("[]", {}),
    ],
)
def test_converters_are_switched_on_by_name(write, converters, enabled):
    tables = load(write(f"{MODEL}converters = {converters}\n")).torchtitan.converters
    assert {name: table["enable"] for name, table in tables.items()} == enabled


@pytest.mark.parametrize("section", ["float8", "quantize.linear.float8"])
@pytest.mark.parametrize("value", [True, False])
def test_float8_all_gather_is_that_of_our_communication(write, section, value):
    text = f'{MODEL}converters = ["{section}"]\n[{section}]\nenable_fsdp_float8_all_gather = {str(value).lower()}\n'
    comm = load(write(text)).float8_comm
    assert (comm.all_gather, comm.reduce_scatter, comm.between_replicas, comm.expert_dispatch) == (
        value,
        False,
        False,
        False,
    )


def test_converter_that_is_set_up_and_not_named_stays_off(write):
    text = f'{MODEL}[quantize.linear.float8]\nfilter_fqns = ["output"]\n'
    off = {"filter_fqns": ["lm_head"], "enable": False}
    assert load(write(text)).torchtitan.converters == {"float8_linear": off}
    on = load(write(text), "model.converters=[quantize.linear.float8]").torchtitan.converters
    assert on == {"float8_linear": off | {"enable": True}}


# What is refused or left out -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "line", "message"),
    [
        ("[optimizer]\nearly_step_in_backward = true\n", 5, "optimizer.early_step_in_backward must be false"),
        ("[parallelism]\nexpert_tensor_parallel_degree = 2\n", 5, "expert_tensor_parallel_degree must be 1"),
        (
            '[parallelism]\npipeline_parallel_split_points = ["layers.2"]\n',
            5,
            "must be empty: TorchTitan 0.3 takes whole stages",
        ),
        ('[float8]\nrecipe_name = "tensorwise"\n', 5, 'float8.recipe_name must be "rowwise" or "rowwise_with_gw_hp"'),
        ("[fault_tolerance]\nreplica_id = 2\n", 5, "fault_tolerance.replica_id must be left out"),
        (
            "[fault_tolerance]\ngroup_size = 8\n[monarch]\nnum_replicas = 2\n",
            5,
            "fault_tolerance.group_size must be the number of replica groups, monarch.num_replicas (2)",
        ),
        ('converters = ["mx"]\n', 4, "model.converters must name no mx"),
        ('converters = ["int4"]\n', 4, "model.converters must name only float8,"),
        ("converters = 5\n", 4, "model.converters must be a list of converters, got 5."),
        ('[optimizer]\nlr = "fast"\n', 5, "optimizer.lr must be a number, got 'fast'."),
        (
            "[profiling]\nprofile_freq = true\n",
            5,
            "profiling.profile_freq must be an integer, got true.",
        ),
        ("[training]\ndataset = 5\n", 5, "training.dataset must be a string, got 5."),
        ("[parallelism]\ndisable_loss_parallel = 1\n", 5, "disable_loss_parallel must be true or false, got 1."),
        ("[parallelism]\nexpert_tensor_parallel_degree = true\n", 5, "expert_tensor_parallel_degree must be a number"),
        ("[validation]\nseq_len = 'x'\n", 5, "validation.seq_len must be a number, got 'x'."),
        ("[mx]\nfilter_fqns = 'x'\n", 5, "mx.filter_fqns must be a list, got 'x'."),
        ("[training]\nstep = 5\n", 5, "unknown option training.step; did you mean training.steps?"),
        ("[training]\ndatset = 'c4'\n", 5, "unknown option training.datset; did you mean training.dataset?"),
        ("[traning]\nsteps = 5\n", 5, "unknown option traning.steps; did you mean training.steps?"),
        ("[training]\nsteps = {x = 1}\n", 5, 'training.steps must be an integer, got {"x": 1}.'),
        ("[mine]\nx = 5\n", 5, "unknown option mine.x; there are the sections activation_checkpoint,"),
        ("[monarch]\nreplicas = 5\n", 5, "unknown option monarch.replicas; did you mean monarch.num_replicas?"),
        ('[activation_checkpoint]\nmode = "some"\n', 5, "activation_checkpoint.mode must be one of"),
    ],
)
def test_refused(write, text, line, message):
    file = write(MODEL + text)
    with pytest.raises(ConfigError) as error:
        load(file)
    assert str(error.value).startswith(f"{file}:{line}: ")
    assert says(error.value, message)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("[float8]\nenable_fsdp_float8_all_gather = true\n", "model.converters does not enable float8"),
        ("[float8]\nprecompute_float8_dynamic_scale_for_fsdp = true\n", "there is no per-tensor scale"),
        ("[float8]\nprecompute_float8_dynamic_scale_for_fsdp = false\n", NO_EFFECT),
        ("[parallelism]\ndisable_loss_parallel = true\n", "TorchTitan 0.3 decides this automatically"),
        ("[activation_checkpoint]\nselective_ac_option = '2'\n", "always selects by operator"),
        ("[activation_checkpoint]\nmode = 'none'\npreserve_rng_state = true\n", "it has no effect with activation_"),
        ("[validation]\nseq_len = 64\n", "TorchTitan 0.3 validates with training.seq_len"),
        ("[memory_estimation]\nenable = true\n", "monarch-titan validate estimates memory"),
        ("[fault_tolerance]\ngroup_size = 2\n[monarch]\nnum_replicas = 2\n", "the number of replica groups, 2"),
        ("[experimental]\ncustom_import = 'my_pkg'\n", "TorchTitan 0.3 has configuration functions for this"),
    ],
)
def test_left_out_with_the_reason(write, text, reason):
    rows = [row for row in load_given(find(write(MODEL + text))).rows if row.status == "not applied"]
    assert any(reason in row.reason for row in rows), rows


def test_sections_of_a_third_party_pass_when_it_is_named(write):
    text = MODEL + '[job]\ncustom_config_module = "my_pkg.job_config"\n[mine]\nx = 5\n[training]\nmy_option = 1\n'
    rows = {row.old: row for row in load_given(find(write(text))).rows}
    for key in ("mine.x", "training.my_option"):
        assert rows[key].status == "not applied"
        assert rows[key].reason == "it belongs to my_pkg.job_config, which TorchTitan 0.3 does not read"


# Both dialects -------------------------------------------------------------------------------------------------------


def test_new_names_beside_old_ones(write):
    config = load(write(MODEL + "[training]\ndisable_cuda_graphs = false\n[dataloader]\ninfinite = false\n"))
    assert not option(config, "training.disable_cuda_graphs")
    assert not option(config, "dataloader.infinite")


def test_either_name_on_the_command_line(write):
    file = write(MODEL + "[training]\ndataset = 'c4'\n[optimizer]\nlr = 1.0\n")
    assert option(load(file, "dataloader.dataset=c4_test"), "dataloader.dataset") == "c4_test"
    assert option(load(file, "training.dataset=c4_test"), "dataloader.dataset") == "c4_test"
    for name in ("optimizer.lr", "optimizer.param_groups.0.optimizer_kwargs.lr"):
        assert option(load(file, f"{name}=0.5"), "optimizer.param_groups.0.optimizer_kwargs.lr") == 0.5


@pytest.mark.parametrize(
    "names",
    [
        ("training.compile", "compile.enable"),
        ("checkpoint.enable_checkpoint", "checkpoint.enable"),
        ("validation.enable", "validator.enable"),
    ],
)
@pytest.mark.parametrize("order", [1, -1])
def test_later_source_wins_under_any_name(write, names, order):
    first, second = names[::order]
    base = write(f"{first} = true\n{MODEL}", "a.toml")
    file = write(f"extends = 'a.toml'\n{second} = false\n")
    for given in (find(file), find(base, [f"{second}=false"]), find(base, [f"{first}=true", f"{second}=false"])):
        loaded = load_given(given)
        assert at(loaded.config, names[1]) is False
        statuses = {row.old: (row.status, row.reason) for row in loaded.rows}
        assert (statuses[first], statuses[second]) == (("not applied", f"{second} replaces its value"), ("applied", ""))


@pytest.mark.parametrize("order", [1, -1])
def test_new_name_wins_within_one_file_and_the_old_one_is_reported(write, order):
    tables = ["[training]\ndataset = 'c4'\n", "[dataloader]\ndataset = 'c4_test'\n"][::order]
    loaded = load_given(find(write(MODEL + "".join(tables))))
    assert option(loaded.config, "dataloader.dataset") == "c4_test"
    ignored = [(row.old, row.reason) for row in loaded.rows if row.status == "not applied"]
    assert ignored == [("training.dataset", "dataloader.dataset overrides it")]


GROUPS = "[[optimizer.param_groups]]\npattern = '.*'\noptimizer_name = 'AdamW'\noptimizer_kwargs = {lr = 1.0}\n"


@pytest.mark.parametrize("old", ["optimizer.lr", "optimizer.beta1"])
def test_old_name_over_the_groups_of_the_file_is_refused(write, old):
    message = rf"command line: {old} must be set in the list optimizer\.param_groups \(from .*run.toml.*\), got 0\.5"
    with pytest.raises(ConfigError, match=message):
        load(write(MODEL + GROUPS), f"{old}=0.5")


def test_groups_replace_the_old_names_of_earlier_sources(write):
    write(MODEL + "[optimizer]\nlr = 0.5\nbeta1 = 0.5\n", "base.toml")
    file, rate = write(f"extends = 'base.toml'\n{GROUPS}"), "optimizer.param_groups.0.optimizer_kwargs.lr"
    assert option(load(file), rate) == 1.0
    assert "0.5" not in repr(option(load(file), "optimizer.param_groups"))
    assert option(load(file, "optimizer.lr=1.0"), rate) == 1.0
    assert option(load(file, "optimizer.lr=0.5", f"{rate}=0.25"), rate) == 0.25


def test_a_file_has_one_dialect(write):
    with pytest.raises(ConfigError, match=r"run\.toml:1: \[model\] is how TorchTitan 0\.2 names a model"):
        load(write(MODEL + '[torchtitan]\nmodule = "llama3"\nconfig = "llama3_8b"\n'))


def test_scaling_that_only_the_old_version_had_is_reported(write):
    converters = '[model]\nname = "llama3"\nflavor = "debugmodel"\nconverters = ["quantize.linear.float8"]\n'
    recipe = '[quantize.linear.float8]\nrecipe_name = "rowwise"\n'

    def said(text):
        rows = legacy.translate(find(write(text))).rows
        return [row.reason for row in rows if row.status == "not applied"]

    reason = "without a recipe_name float8 scaled whole tensors; TorchTitan 0.3 scales their rows"
    assert said(converters) == [reason]
    assert said(converters + recipe) == []
