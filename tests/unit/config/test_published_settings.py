"""``--model`` and ``--data``, and the settings chosen for a published model."""

import json
import tomllib
from pathlib import Path

import pytest

from monarch_titan import upstream
from monarch_titan.cli.main import main
from monarch_titan.config.checks import check
from monarch_titan.config.loader import find, load, load_given
from monarch_titan.config.pretrained_defaults import COPIES, REMAT
from monarch_titan.config.writer import to_toml
from monarch_titan.estimate import job_fit, throughput
from monarch_titan.launch import local
from monarch_titan.titan import installed
from monarch_titan.titan.checks.checkpoint_checks import recorded
from monarch_titan.titan.configuration.names import RATE as LR
from tests.support.published import edit_config, save_model

pytestmark = pytest.mark.slow


@pytest.fixture
def tiny(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)  # restores sys.path, which main changes
    Path("it's a=b, c.txt").write_text("Some text. " * 100, encoding="utf-8")
    return save_model(Path("tiny"), "llama_tied")


def loaded(*overrides):
    return load_given(find(None, ["torchtitan.model=tiny", *overrides]))


def chosen(*overrides):
    return {row.new: row.value for row in loaded(*overrides).settings}


def learning_rate(config):
    return recorded(config)["optimizer"]["param_groups"][0]["optimizer_kwargs"]["lr"]


def test_each_printed_setting_is_an_argument_with_the_same_effect(tiny, capsys):
    assert main(["train", "--model", "tiny", "monarch.num_replicas=2", "--dry-run", "training.steps=200"]) == 0
    printed = [line.split()[2] for line in capsys.readouterr().err.splitlines() if ": chose " in line]
    assert {"lr_scheduler.warmup_steps=20", "checkpoint.enable=true", "dump_folder=outputs/tiny"} <= set(printed)
    given = ("monarch.num_replicas=2", "training.steps=200")
    automatic, explicit = loaded(*given), loaded(*given, *printed)
    assert explicit.settings == [] and to_toml(explicit.config) == to_toml(automatic.config)
    check(automatic.config, files=False)


def test_model_is_not_exported_at_the_end_with_a_bucket(tiny, bucket):
    """TorchTitan would refuse the two options together."""
    assert installed.titan_options(loaded().config).exports
    options = installed.titan_options(loaded("checkpoint.folder=s3://runs/a").config)
    assert (options.bucket, options.exports) == ("s3://runs/a", False)


def test_options_of_the_user_take_precedence(tiny):
    options = [f"{LR}=0.5", "training.seq_len=32", "training.local_batch_size=3", f"{REMAT}=full"]
    if installed.version() == "v4":
        options = ["optim.optimizer.optimizers.0.lr=0.5", "training.max_context_length=32"]
        options += ["training.num_tokens_per_microbatch_per_dp_rank=96", "activation_remat.mode=full"]
    result = loaded(*options)
    titan_options = installed.titan_options(result.config)
    assert (
        learning_rate(result.config),
        titan_options.seq_len,
        titan_options.local_batch,
        titan_options.recomputed,
    ) == (0.5, 32, 3, 1)
    assert not {LR, REMAT, "training.seq_len", "training.local_batch_size"} & {row.new for row in result.settings}


@pytest.mark.parametrize(
    ("option", "interval"),
    [
        ("monarch.spares=0", 0),
        ("monarch.num_replicas=1", None),
        (f"{COPIES}=7", 7),
        (f"{COPIES}=null", None),
        ("monarch.recovery.copies=1", None),
        ("monarch.scheduler=slurm", None),
    ],
)
def test_copies_are_off_by_default_only_with_peers_on_a_local_cpu(tiny, option, interval):
    assert loaded("monarch.num_replicas=2", option).config.monarch.recovery.copy_interval == interval


def test_mixture_replaces_the_default_text(tiny):
    result = loaded("data.sources=[{path:a.txt,weight:3},{path:b.txt,weight:1}]")
    assert len(result.config.dataloader.sources) == 2
    assert "dataloader.dataset" not in {row.new for row in result.settings}


def test_training_from_scratch_gets_a_higher_rate_and_outer_momentum(tiny):
    continued = loaded("monarch.num_replicas=2").config
    new = loaded("monarch.num_replicas=2", "torchtitan.train_from_scratch=true").config
    assert learning_rate(new) > learning_rate(continued)
    assert [config.fault_tolerance.outer_optimizer.momentum for config in (continued, new)] == [0, 0.9]


@pytest.mark.parametrize(
    ("scheduler", "option", "ranks"),
    [
        ("slurm", "monarch.spares=0", 8),
        ("slurm", "monarch.slurm.gres='nvme:1,gpu:h100:4'", 4),
        ("slurm", "parallelism.data_parallel_shard_degree=2", 2),
        ("skypilot", "monarch.skypilot.accelerators=A100", 1),
        ("kubernetes", "monarch.kubernetes.resources={amd.com/gpu:'2'}", 2),
    ],
)
def test_fsdp_spans_the_gpus_of_a_host(tiny, scheduler, option, ranks):
    config = loaded(f"monarch.scheduler={scheduler}", option).config
    assert (config.monarch.procs_per_host, installed.titan_options(config).seq_len) == (ranks, 512)


def test_local_gpus_are_divided_among_replicas(tiny, monkeypatch):
    monkeypatch.setattr(upstream, "accelerator", lambda: "cuda")
    monkeypatch.setattr(local, "local_devices", lambda: local.VisibleDevices.visible({}, 8, rocm=False))
    assert chosen(f"{REMAT}=none", "monarch.num_replicas=3", "monarch.spares=1")["monarch.procs_per_host"] == 2
    assert not loaded(f"{REMAT}=none").config.fault_tolerance.enable


@pytest.mark.parametrize("mode", ["none", "selective", "full"])
def test_least_recomputation_that_fits_is_chosen(tiny, monkeypatch, mode):
    edit_config(tiny, num_hidden_layers=4)
    options = ("monarch.scheduler=slurm", "monarch.target_gpu=H200")
    needed = job_fit.measure(loaded(*options, f"{REMAT}={mode}").config).worst.memory.total
    monkeypatch.setattr(throughput, "capacity", lambda _: needed * 1.26)
    assert chosen(*options)[REMAT] == mode


@pytest.mark.parametrize("recipe", [[], ["smollm2_135m"]])
def test_copied_file_holds_all_settings(tiny, recipe):
    data = ["--data", "it's a=b, c.txt"]
    assert main(["recipes", "copy", *recipe, "--model", "tiny", "my.toml", *data, "monarch.num_replicas=3"]) == 0
    assert "keep_latest_k = 2 # per replica" in Path("my.toml").read_text(encoding="utf-8")
    copied = load_given(find("my.toml"))
    assert copied.settings == [] and installed.titan_options(copied.config).data.path == data[1]
    check(copied.config)


def test_config_of_a_run_loads_from_another_folder_and_chooses_nothing(tiny, monkeypatch):
    text = to_toml(loaded("monarch.num_replicas=2").config)
    assert "hf_assets_path" not in tomllib.loads(text) and "#" not in text
    monkeypatch.chdir(tiny)
    Path("config.toml").write_text(text, encoding="utf-8")
    assert load_given(find("config.toml")).settings == [] and to_toml(load("config.toml")) == text


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--model", "./absent"], 'with a config.json, got "./absent"'),
        (["llama3_debug"], "torchtitan.module must be left out with torchtitan.model"),
        (["torchtitan.revision=v1"], 'torchtitan.revision must be empty for a model in a folder, got "v1"'),
        (["torchtitan.attn_backend=fast"], "fast"),
        (["training.seq_len=513"], "must be at most 512"),
        (["training.seq_len=0"], "must be at least 1"),
        (["monarch.num_replicas=0"], "monarch.num_replicas must be at least 1"),
        (["checkpoint.enable=false"], "must be true to load the model's weights"),
    ],
)
def test_bad_input_is_one_line(tiny, capsys, arguments, message):
    assert main(["train", "--dry-run", "--model", "tiny", *arguments]) == 2
    assert message in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize("text", ["{", json.dumps([1])])
def test_broken_config_json_is_one_line(tiny, capsys, text):
    (tiny / "config.json").write_text(text)
    assert main(["validate", "--model", "tiny"]) == 2
    assert "config.json must" in capsys.readouterr().err.splitlines()[-1]
