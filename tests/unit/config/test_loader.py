"""TOML files and ``key=value`` arguments become a configuration, or one line that says what is wrong with them."""

import re
import subprocess
import sys
from dataclasses import dataclass

import pytest
from torchtitan.trainer import Trainer

from monarch_titan.config.loader import load
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.options.sections import Base
from monarch_titan.titan import compat, installed
from monarch_titan.training.trainer import MonarchTrainer, as_monarch
from tests.support.titan import by_release, debug_config, experiment, model_of, named, optim, option, says

FREE_GROUPS = pytest.mark.until(3, "later releases have a class for each optimizer, with its own fields")
SECTION_OF_0_3 = pytest.mark.until(3, "later releases have no such section or field")

ARGUMENTS = "optimizer.param_groups.0.optimizer_kwargs"
BASE = '[torchtitan]\nmodule = "monarch_titan"\nconfig = "llama3_debug_diloco"\n'


@pytest.fixture
def write(tmp_path):
    def write(text=BASE, name="run.toml"):
        path = tmp_path / name
        path.write_text(text)
        return path

    return write


@pytest.fixture
def package(tmp_path, monkeypatch):
    """Writes a user's module with configuration functions and puts it on the path."""

    def package(name, text):
        (tmp_path / f"{name}.py").write_text(text)
        monkeypatch.syspath_prepend(tmp_path)
        return f'[torchtitan]\nmodule = "{name}"\nconfig = "mine"\n'

    return package


# What is applied ----------------------------------------------------------------------------------------------------


def test_model_to_export_is_saved_alone_too(write):
    """TorchTitan refuses one without the other, and its debug models say that it is not saved alone."""
    file = write('[torchtitan]\nmodule = "llama3"\nconfig = "llama3_debugmodel"\n')
    checkpoint = option(load(file, "checkpoint.enable=true", "checkpoint.last_save_in_hf=true"), "checkpoint")
    assert checkpoint.last_save_in_hf and checkpoint.last_save_model_only


def test_base_then_file_then_command_line(write):
    file = write(BASE + "[training]\nseq_len = 64\nlocal_batch_size = 3\n")
    config = load(file, "training.local_batch_size=4", "training.local_batch_size=5")
    assert [option(config, f"training.{name}") for name in ("steps", "seq_len", "local_batch_size")] == [100, 64, 5]


def test_base_may_be_shared_and_is_not_changed(write, package):
    text = "from tests.support.titan import debug_config\n"
    file = write(package("shared_conf", text + "SHARED = debug_config()\ndef mine():\n    return SHARED\n"))
    load(file, "training.steps=7", "optimizer.param_groups.0.optimizer_kwargs.lr=7", "override.imports=[a.b]")
    shared = sys.modules["shared_conf"].SHARED
    assert not option(shared, "training.disable_cuda_graphs")  # replicas switch them off in a copy
    assert shared.comm == debug_config().comm
    again = load(file, "fault_tolerance.enable=true", f"training.disable_cuda_graphs={by_release(False, True)}")
    again.comm = shared.comm  # its timeouts are derived
    named = {"torchtitan": Base(module="shared_conf", config="mine").to_dict()}
    assert again.to_dict() == as_monarch(shared).to_dict() | named


@pytest.mark.parametrize(
    ("override", "name", "value"),
    [
        ("dump_folder=2024", "dump_folder", "2024"),
        ("dump_folder=a/b c", "dump_folder", "a/b c"),
        ("lr_scheduler.decay_ratio=1", "lr_scheduler.decay_ratio", 1.0),
        ("lr_scheduler.decay_ratio=null", "lr_scheduler.decay_ratio", None),
        ("lr_scheduler.min_lr_factor=1e-3", "lr_scheduler.min_lr_factor", 1e-3),
        ("training.max_norm=2", "training.max_norm", 2),
        ("monarch.min_replicas=2", "monarch.min_replicas", 2),
        pytest.param("compile.components=[loss]", "compile.components", ["loss"], marks=SECTION_OF_0_3),
        pytest.param("compile.components.1=head", "compile.components", ["model", "head"], marks=SECTION_OF_0_3),
        ("override.imports=[a.b,[c.d,{x:1}]]", "override.imports", ["a.b", ("c.d", {"x": 1})]),
        ("parallelism.module_fqns_per_model_part=[[a],[b]]", "parallelism.module_fqns_per_model_part", [["a"], ["b"]]),
        ("activation_checkpoint=null", "activation_checkpoint", None),
    ],
)
def test_value_takes_the_type_of_its_field(write, override, name, value):
    found = option(load(write(), override), name)
    assert found == value
    assert type(found) is type(value)


@pytest.mark.parametrize(
    ("more", "joins"),
    [
        ("", False),
        ("[training]\nsteps = 5\n", False),
        ("[monarch]\nnum_replicas = 1\n", True),
        ("[fault_tolerance]\n", True),
    ],
)
def test_plain_torchtitan_stays_plain_where_nobody_speaks_of_replicas(write, more, joins):
    config = load(write(f'[torchtitan]\nmodule = "llama3"\nconfig = "llama3_debugmodel"\n{more}'))
    assert config.fault_tolerance.enable == joins


@pytest.mark.parametrize(
    ("overrides", "ranks"),
    [
        ([], 1),
        (["parallelism.tensor_parallel_degree=8"], 8),
        (["parallelism.tensor_parallel_degree=2", "parallelism.data_parallel_shard_degree=4"], 8),
        (["parallelism.expert_parallel_degree=4", "training.disable_cuda_graphs=true"], 4),
        (["parallelism.tensor_parallel_degree=2", "monarch.procs_per_host=4"], 4),
        (["parallelism.tensor_parallel_degree=2", "monarch.procs_per_host=1"], 1),
        (["parallelism.tensor_parallel_degree=0"], 1),
    ],
)
def test_as_many_ranks_as_the_degrees_need_unless_it_is_said(write, overrides, ranks):
    file = write('[torchtitan]\nmodule = "deepseek_v3"\nconfig = "deepseek_v3_debugmodel"\n')
    assert load(file, *overrides).monarch.ranks_per_replica == ranks


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ('flavor = "8BB"', "torchtitan.flavor: llama3 has no '8BB'; did you mean 8B?"),
        ('flavor = "8B"\nattn_backend = "sdpa"', "torchtitan.flavor: llama3 8B cannot be made: "),
        (
            'flavor = "8B"\nmoe_comm_backend = "deepep"',
            by_release("moe_comm_backend: the models of llama3 have no such", "must be empty for a model without exp"),
        ),
        ("converters = {float8 = {}}", "torchtitan.converters.float8 must be one of float8_linear,"),
        ("converters = {float8_linear = 5}", "torchtitan.converters"),
        ("converters = {float8_linear = {enable = 1}}", "torchtitan.converters.float8_linear.enable must be true or"),
        (
            "converters = {float8_linear = {filter = []}}",
            "unknown option torchtitan.converters.float8_linear.filter; did",
        ),
        ("converters = {float8_linear = {recipe_name = 'x'}}", 'float8_linear.recipe_name must be one of "rowwise", '),
        ("converters = {float8_linear = {model_compile_enabled = true}}", "is derived from compile.enable."),
    ],
)
def test_bad_model(write, table, message):
    file = write(f'[torchtitan]\nmodule = "llama3"\nconfig = "llama3_debugmodel"\n{table}\n')
    with pytest.raises(ConfigError) as error:
        load(file)
    assert re.match(rf"{re.escape(str(file))}:[45]: ", str(error.value))
    assert message in str(error.value)


def test_flavor_exchanges_the_model_and_fits_the_loss(write):
    base = '[torchtitan]\nmodule = "llama3"\nconfig = "llama3_debugmodel"\n'
    config = load(write(base + 'flavor = "8B"\n'))
    assert installed.titan_options(config).model_name == "llama3 8B"
    assert config.training.steps == 10  # of the configuration function
    assert config.loss.loss_fn.global_vocab_size == 128_256


def test_flavor_alone_is_surrounded_by_torchtitans_defaults(write):
    config = load(write('[torchtitan]\nmodule = "qwen3"\nflavor = "0.6B"\n'))
    assert (installed.titan_options(config).model_name, config.training.steps) == ("qwen3 0.6B", 10_000)


def test_null_in_toml_is_a_string(write):
    config = load(write('activation_checkpoint = "null"\n' + BASE + '[lr_scheduler]\ndecay_ratio = "null"\n'))
    assert option(config, "activation_checkpoint") is None
    assert option(config, "lr_scheduler.decay_ratio") is None


def test_local_text_is_for_validation_too(write):
    text = '[torchtitan]\nmodule = "llama3"\nconfig = "llama3_debugmodel"\n[validator]\nenable = true\n'
    config = load(write(text + 'dataloader.dataset = "local_text"\n'))
    assert type(config.validator.dataloader).__qualname__ == "LocalTextDataLoader.Config"
    assert type(config.dataloader).__qualname__ != "LocalTextDataLoader.Config"
    assert not config.validator.dataloader.infinite
    text = to_toml(config)
    assert load(write(text, "again.toml")).to_dict()["validator"] == config.to_dict()["validator"]


def test_list_replaces_and_index_changes_one_item(write):
    groups = "[[optimizer.param_groups]]\npattern = 'bias'\noptimizer_name = 'Adam'\noptimizer_kwargs = {lr = 0.5}\n"
    groups += "[[optimizer.param_groups]]\npattern = '.*'\noptimizer_name = 'AdamW'\noptimizer_kwargs = {lr = 0.1}\n"
    config = load(write(BASE + groups), "optimizer.param_groups.1.optimizer_kwargs.eps=1")
    expected = {"0.pattern": "bias", "0.optimizer_name": "Adam", "0.optimizer_kwargs.lr": 0.5}
    expected |= {"1.optimizer_kwargs.lr": 0.1, "1.optimizer_kwargs.eps": 1}
    assert {name: option(config, f"optimizer.param_groups.{name}") for name in expected} == expected


def test_one_key_of_a_dictionary_leaves_the_others(write):
    config = load(write(), f"{ARGUMENTS}.lr=0.5")
    assert (option(config, f"{ARGUMENTS}.lr"), option(config, f"{ARGUMENTS}.weight_decay")) == (0.5, 0.1)


@pytest.mark.parametrize("order", [1, -1])
def test_sections_are_validated_when_all_is_applied(write, order):
    overrides = ["compile.enable_async_tensor_parallel=true", "compile.enable=true"][::order]
    config = load(write(), *overrides, "parallelism.tensor_parallel_degree=2")
    assert option(config, "compile.enable_async_tensor_parallel")


# What is refused ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("training.step=1", "unknown option training.step; did you mean training.steps?"),
        ("training.local-batch-size=1", "did you mean training.local_batch_size?"),
        ("traning.steps=1", "unknown option traning; did you mean training?"),
        ("steps=1", "unknown option steps; did you mean training.steps?"),
        ("monarch.respawns=1", "unknown option monarch.respawns; did you mean monarch.recovery.respawns?"),
        ("loss.loss_fn.x=1", "unknown option loss.loss_fn.x; there are: "),
        ("tokenizer.x=1", "unknown option tokenizer.x; there are: none."),
        ("training._x=1", "unknown option training._x; there are: "),
        ("training.steps=ten", 'training.steps must be an integer, got "ten".'),
        ("training.steps=1.5", "training.steps must be an integer, got 1.5."),
        ("training.steps=true", "training.steps must be an integer, got true."),
        ("training.steps=null", "training.steps must be an integer, got null."),
        ("training.steps=[1]", "training.steps must be an integer, got [1]."),
        ("training.steps.x=1", 'training.steps must be an integer, got {"x": 1}.'),
        ("training=5", "training must be a table, got 5."),
        ("training.max_norm=x", 'training.max_norm must be a number, got "x".'),
        ("training.max_norm=true", "training.max_norm must be a number, got true."),
        ("training.dtype=fp8", 'training.dtype must be one of "bfloat16", "float32", got "fp8".'),
        (
            "monarch.scheduler=pbs",
            'monarch.scheduler must be one of "local", "slurm", "allocation", "ssh"',
        ),
        ("monarch.min_replicas=x", 'monarch.min_replicas must be an integer or "null", got "x".'),
        ("compile.enable=1", "compile.enable must be true or false, got 1."),
        ("compile.components=model", "compile.components must be a list "),
        pytest.param(
            "compile.components=[model,1]", "compile.components.1 must be a string, got 1.", marks=SECTION_OF_0_3
        ),
        pytest.param(
            "compile.components.2=x", "compile.components has 2 item(s), counted from 0; got '2'.", marks=SECTION_OF_0_3
        ),
        ("override.imports=[[a]]", 'override.imports.0 must be a string or a list of 2 items, got ["a"].'),
        ("optimizer.param_groups.a.pattern=x", by_release("has 1 item(s), counted from 0; got 'a'.", "1 optimizer(s)")),
        pytest.param(
            "optimizer.param_groups=[{pattern: a}]", "optimizer.param_groups.0 needs optimizer_name.", marks=FREE_GROUPS
        ),
        pytest.param(
            "optimizer.param_groups=[{pattern: a, optimizer_name: b, lr: 1}]",
            "unknown option optimizer.param_groups.0.lr; there are: pattern, optimizer_name, optimizer_kwargs.",
            marks=FREE_GROUPS,
        ),
        ("dump_folder=[a]", 'dump_folder must be a string, got ["a"].'),
        ("activation_checkpoint=full", 'activation_checkpoint must be a table or "null", got "full".'),
        (by_release("model_spec=x", "model.dim=8"), "is code and cannot be set here"),
        pytest.param("model_spec.flavor=8B", "model_spec is code and cannot be set here", marks=SECTION_OF_0_3),
        pytest.param(
            "profiler.trace_post_processor.fn=f",
            "profiler.trace_post_processor is code and cannot be set here",
            marks=SECTION_OF_0_3,
        ),
        ("fault_tolerance.replica_id=1", "fault_tolerance.replica_id is derived by the controller"),
        ("fault_tolerance.group_size=4", "(it is the number of replicas) and cannot be set; use monarch.num_replicas."),
        ("checkpoint.keep_latest_k=1", "checkpoint: We need to maintain at least 2 checkpoint replicas"),
        ("validator.steps=0", "validator: validation steps must be positive or -1"),
        ("torchtitan.config=llama3_debug_dilco", "has no function 'llama3_debug_dilco'; did you mean llama3_debug_dil"),
        (
            "torchtitan.config=as_monarch",
            "torchtitan.config: monarch_titan.config_registry has no function 'as_monarch'",
        ),
        (
            "torchtitan.module=lama3",
            "torchtitan.module: there is no module 'lama3' on the Python path; did you mean lla",
        ),
        ("torchtitan.module=../x", "torchtitan.module must be the name of a module, got '../x'."),
        ("training.steps", "'training.steps' is not of the form key=value, as in training.steps=100."),
        ("=1", "'=1' is not of the form key=value"),
        ("a..b=1", "'a..b=1' is not of the form key=value"),
        ("+++training.steps=1", "'+++training.steps=1' is not of the form key=value"),
        ("~training.steps", "'~training.steps' is not of the form key=value"),
        (
            "training.steps=1,2",
            "'training.steps=1,2' is a sweep, which is not supported; for a list write training.steps=[",
        ),
        ("dump_folder=[a,b", "quote text with special characters, as in 'dump_folder=\"[a,b\"'."),
    ],
)
def test_bad_override_is_one_line(write, override, message):
    with pytest.raises(ConfigError) as error:
        load(write(), override)
    assert str(error.value).startswith("command line: ")
    assert says(error.value, message)
    assert "\n" not in str(error.value)


@pytest.mark.parametrize(
    ("text", "where", "message"),
    [
        (
            "",
            "",
            'add a base configuration: a table [torchtitan] with module = "llama3" and config = "llama3_debugmodel"',
        ),
        ('[torchtitan]\nmodule = "llama3"\n', "", "add a base configuration"),
        ("steps =\n", ":1:8", "not TOML: Invalid value."),
        (BASE + "[training]\nsteps = 1\nsteps = 2\n", ":6:10", "not TOML: Cannot overwrite a value."),
        ("torchtitan = 5", ":1", "torchtitan must be a table, got 5."),
        (
            BASE + "[monarch]\n\nreplicas = 4\n",
            ":6",
            "unknown option monarch.replicas; did you mean monarch.num_replicas?",
        ),
        (
            BASE + "[ monarch.recovery ]\nrespawns = '4'\n",
            ":5",
            'monarch.recovery.respawns must be an integer, got "4".',
        ),
        (BASE + "[trainig]\n", ":4", "unknown option trainig; did you mean training?"),
        (BASE + "[training]\nsteps = 2020-01-01\n", ":5", 'training.steps must be an integer, got "2020-01-01".'),
        pytest.param(
            BASE + "[[optimizer.param_groups]]\n[optimizer.param_groups.optimizer_kwargs]\nlr = 1\n"
            "[[optimizer.param_groups]]\npattern = 1\noptimizer_name = 'Adam'\n",
            ":4",
            "optimizer.param_groups.0 needs pattern and optimizer_name.",
            marks=FREE_GROUPS,
        ),
        (BASE + "[fault_tolerance]\ngroup_size = 8\n", ":5", "fault_tolerance.group_size is derived by the controller"),
        (BASE + "[checkpoint]\nkeep_latest_k = 1\n", "", "checkpoint: We need to maintain at least 2"),
    ],
)
def test_bad_file_is_one_line_with_its_place(write, text, where, message):
    file = write(text)
    with pytest.raises(ConfigError) as error:
        load(file)
    assert named(str(error.value)).startswith(named(f"{file}{where}: {message}"))


def test_section_of_two_sources_names_the_one_with_the_wrong_key(write):
    file = write(BASE + "[checkpoint]\nkeep_latest_k = 1\n")
    with pytest.raises(ConfigError, match=f"^{re.escape(str(file))}: checkpoint(er)?: "):
        load(file, "checkpoint.interval=3")


@pytest.mark.parametrize(
    ("prepare", "message"),
    [
        (lambda path: None, "cannot read this file: No such file or directory."),
        (lambda path: path.mkdir(), "cannot read this file: Is a directory."),
        (lambda path: path.write_bytes(b"\xff"), "this file is not UTF-8 text."),
    ],
)
def test_unusable_file(tmp_path, prepare, message):
    path = tmp_path / "run.toml"
    prepare(path)
    with pytest.raises(ConfigError) as error:
        load(path)
    assert str(error.value) == f"{path}: {message}"


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("import not_installed_here", "torchtitan.module: {} needs not_installed_here, which is not installed."),
        ("from os import nothing", "torchtitan.module: {} cannot be imported: cannot import name 'nothing'"),
        ("def mine():\n    raise ValueError('no GPU')", "torchtitan.config: mine cannot be used here: no GPU"),
        ("def mine():\n    import nowhere", "torchtitan.config: mine cannot be used here: No module named 'nowhere'"),
        ("def mine(x):\n    pass", "torchtitan.config: {} has no function 'mine'; there are: none."),
        (
            "def mine():\n    return 5",
            "torchtitan.config must give the Config of TorchTitan's Trainer or one derived, got",
        ),
    ],
)
def test_base_that_cannot_be_used(write, package, request, body, message):
    name = f"conf_{abs(hash(request.node.name))}"
    file = write(package(name, body))
    with pytest.raises(ConfigError, match=r"run\.toml:[23]: " + re.escape(message.format(name))):
        load(file)


def test_configuration_derived_from_a_trainers_own_keeps_its_options():
    @dataclass(kw_only=True, slots=True)
    class Derived(Trainer.Config):
        hf_model: str = ""

    config = as_monarch(Derived(hf_model="mine", **by_release({}, {"model": model_of(debug_config())})))
    assert (config.hf_model, config.monarch.num_replicas) == ("mine", 1)
    assert issubclass(compat.owner(type(config)), MonarchTrainer)


def test_configuration_of_titans_own_torchft_trainer_is_one_of_ours(write):
    config = load(
        write(f'[torchtitan]\nmodule = "{experiment("torchft")}"\nconfig = "llama3_torchft_debugmodel"'),
        "checkpoint.enable=true",
    )
    ours = config.fault_tolerance
    assert (ours.semi_sync_method, ours.sync_steps, ours.num_fragments) == ("diloco", 10, 2)
    assert (ours.process_group, ours.process_group_timeout_ms) == ("auto", 10_000)
    assert compat.owner(type(config)) is MonarchTrainer
    owners = [compat.owner(type(part)).__name__ for part in (optim(config).optimizer, option(config, "checkpoint"))]
    assert owners == ["OptimizersContainer", "CheckpointManager"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "override"),
    [
        (None, "training.steps=1"),
        ("steps =", "training.steps=1"),
        (BASE, "training.steps"),
        (BASE, "monarch.replicas=1"),
        ("[torchtitan]\nmodule = 'llama3'\n", "training.steps=1"),
    ],
)
def test_cheap_mistakes_are_found_before_torch_is_imported(tmp_path, text, override):
    file = tmp_path / "run.toml"
    if text is not None:
        file.write_text(text)
    script = (
        "import sys\nfrom monarch_titan.config.loader import load, ConfigError\n"
        "try:\n    load(*sys.argv[1:])\nexcept ConfigError:\n    sys.exit('torch' in sys.modules)\nsys.exit(3)"
    )
    command = [sys.executable, "-c", script, file, override]
    assert subprocess.run(command, check=False, timeout=60).returncode == 0


def test_a_tokenizer_and_a_dataset_that_are_named_take_the_place_of_our_own():
    config = load("configs/local.toml", "hf_assets_path=tests", "dataloader.dataset=c4_test")
    assert type(config.tokenizer).__qualname__ == "HuggingFaceTokenizer.Config"
    assert type(config.dataloader).__qualname__ == by_release("HuggingFaceText", "Grain") + "DataLoader.Config"
    assert type(load("configs/local.toml").tokenizer).__qualname__ == "ByteTokenizer.Config"


def test_any_model_trains_on_local_text_with_the_byte_tokenizer(tmp_path):
    file = tmp_path / "own.toml"
    file.write_text(
        'hf_assets_path = "byte_tokenizer"\n[torchtitan]\nmodule = "llama3"\nconfig = "llama3_debugmodel"\n'
        '[dataloader]\ndataset = "local_text"\ninfinite = false\n'
    )
    config = load(file, "training.steps=20")
    assert type(config.dataloader).__qualname__ == "LocalTextDataLoader.Config"
    assert type(config.tokenizer).__qualname__ == "ByteTokenizer.Config"
    assert config.dataloader.infinite is False
    again = tmp_path / "again.toml"
    again.write_text(to_toml(config))
    assert "exchanged" not in again.read_text()
    assert to_toml(load(again)) == to_toml(config)


def test_home_is_known_in_every_path(write, monkeypatch):
    monkeypatch.setenv("HOME", "/home/somebody")
    paths = 'hf_assets_path = "~/tokenizer"\ndump_folder = "~/runs/1"\n'
    config = load(write(paths + BASE + '[dataloader]\ndataset_path = "~/texts"\n'))
    assert config.hf_assets_path == "/home/somebody/tokenizer"
    assert config.dump_folder == "/home/somebody/runs/1"
    assert config.dataloader.dataset_path == "/home/somebody/texts"
