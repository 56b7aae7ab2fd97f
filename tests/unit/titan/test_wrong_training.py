"""A job that would succeed with a wrong model is corrected or refused, and the healthy jobs beside it are not."""

import psutil
import pytest

import monarch_titan as mt
from monarch_titan import titan
from monarch_titan.cli import main
from monarch_titan.config.checks import check
from monarch_titan.config.loader import find, load, load_given
from monarch_titan.config.mounts import check_mount
from monarch_titan.config.recipes import available
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.titan import installed
from monarch_titan.titan.checks import wrong_training
from monarch_titan.titan.checks.common_rules import uses_varlen
from tests.support.checkpoints import seal

pytestmark = pytest.mark.slow

GPT_OSS = "torchtitan.module=gpt_oss", "torchtitan.config=gpt_oss_debugmodel", "monarch.scheduler=slurm"
VARLEN = "torchtitan.attn_backend=varlen"


class LoadsWeights(mt.Callback):
    def on_setup(self):
        pass


def test_gpt_oss_gets_flex_for_gpus_and_keeps_it_in_its_file(tmp_path):
    loaded = load_given(find(None, GPT_OSS))
    assert [(row.new, row.value) for row in loaded.settings] == [("torchtitan.attn_backend", "flex")]
    (file := tmp_path / "config.toml").write_text(to_toml(loaded.config))
    assert not any(uses_varlen(installed.titan_options(each)) for each in (loaded.config, load(file)))


@pytest.mark.parametrize(
    ("target", "has_package", "is_refused"),
    [
        ("null", False, True),
        ("MI325X", True, True),
        ("B200", False, True),
        ("B200", True, False),
        ("null", True, False),
    ],
)
def test_gpt_oss_with_varlen_needs_flash_attention_4_on_blackwell(monkeypatch, target, has_package, is_refused):
    monkeypatch.setattr(wrong_training, "has_flash_attention", lambda version: has_package)
    config = load("gpt_oss_20b_diloco", VARLEN, f"monarch.target_gpu={target}")
    assert titan.lacks_gradient_of_sinks(config) == is_refused
    if is_refused:
        with pytest.raises(ConfigError, match=r'torchtitan\.attn_backend must be "flex" for gpt-oss'):
            check(config, files=False)


def test_varlen_stays_for_other_models_and_on_a_cpu():
    check(load("llama3_8b_diloco", VARLEN), files=False)
    check(load("gpt_oss_debug", VARLEN), files=False)


def test_lora_on_random_weights_is_refused_unless_something_may_load_weights(tmp_path, capsys):
    job = "llama3_debug", "torchtitan.lora.rank=4", f"dump_folder={tmp_path}", "checkpoint.enable=true"
    assert main(["validate", *job]) == 2
    assert "torchtitan.lora.rank must be 0 if the frozen weights are random" in " ".join(
        str(capsys.readouterr()).split()
    )
    titan.check_new_run(load(*job, "checkpoint.initial_load_path=/weights"))
    titan.check_new_run(load(*job, f"monarch.callbacks=[{__name__}.LoadsWeights]"))
    with pytest.raises(ConfigError, match="frozen weights are random"):  # this one has no hook that runs in time
        titan.check_new_run(load(*job, "monarch.callbacks=[monarch_titan.Callback]"))
    seal(tmp_path / "replica_0/checkpoint/step-5")
    assert main(["validate", *job]) == 0


def test_full_size_model_needs_its_data():
    job = "llama3_8b_diloco", "data=local_text"
    with pytest.raises(ConfigError, match=r"dataset_path must name the data for a model of 8,030 million parameters"):
        titan.check_new_run(load(*job))
    titan.check_new_run(load(*job, "dataloader.dataset_path=texts"))
    titan.check_new_run(load(*job, "data.sources=[{path:texts}]"))


@pytest.mark.parametrize("recipe", [each.name for each in available() if "debug" in each.name or "study" in each.name])
def test_small_recipes_may_train_on_the_sample_corpus(recipe):
    titan.check_new_run(load(recipe))


@pytest.mark.parametrize(
    ("kind", "option", "is_refused"),
    [
        ("fuse.rclone", "cluster=slurm", True),
        ("nfs4", "cluster=slurm", False),
        ("fuse.rclone", "cluster=local", False),
    ],
)
def test_cluster_may_not_save_to_a_mounted_bucket(tmp_path, monkeypatch, kind, option, is_refused):
    config = load("llama3_debug", option, "checkpoint.enable=true", "dump_folder='/my runs/a'")
    (tmp_path / "self").mkdir()
    (tmp_path / "self/mounts").write_text(f"a / ext4 rw 0 0\nb /my\\040runs {kind} rw 0 0\nc /my fuse.gcsfuse rw 0 0\n")
    monkeypatch.setattr(psutil, "PROCFS_PATH", str(tmp_path))
    if is_refused:
        with pytest.raises(ConfigError, match=r"dump_folder must be on a shared file system.*fuse\.rclone"):
            check_mount(config)
    else:
        check_mount(config)
