"""The initial weights of a run are checked before any process starts."""

import pytest
import torch
import torch.distributed.checkpoint as dcp
import transformers

from monarch_titan.config.loader import load
from monarch_titan.errors import ConfigError
from monarch_titan.titan.checks.weight_checks import check_weights
from monarch_titan.titan.hf.transformers_config import describe
from tests.support.titan import model_of

BASES = {
    "llama3": ("llama3", "llama3_debugmodel"),
    "qwen3": ("qwen3", "qwen3_debugmodel"),
    "qwen3 with experts": ("qwen3", "qwen3_moe_debug"),
}


@pytest.fixture
def begin(tmp_path):
    """Looks at a run that begins with what is in a folder."""

    def begin(folder, *options, base="llama3"):
        module, name = BASES[base]
        file = tmp_path / "run.toml"
        file.write_text(f'[torchtitan]\nmodule = "{module}"\nconfig = "{name}"\n')
        path = f"checkpoint.initial_load_path={folder}"
        own = (f"dump_folder={tmp_path / 'run'}", "checkpoint.enable=true", path, "checkpoint.initial_load_in_hf=true")
        config = load(file, *own, *options)
        del model_of(config).layers[2:]
        check_weights(config)
        return config

    return begin


def published(folder, config, max_shard_size="1GB", **other):
    """A folder as ``transformers`` saves a model like this one, or another."""
    described = describe(model_of(config)) | other
    shape = transformers.AutoConfig.for_model(described.pop("model_type"), **described)
    with torch.device("meta"):  # only names and shapes are checked
        model = transformers.AutoModelForCausalLM.from_config(shape)
    model.to_empty(device="cpu").tie_weights()
    model.save_pretrained(folder, max_shard_size=max_shard_size)
    return folder


@pytest.mark.parametrize("base", BASES)
def test_weights_of_the_same_model_are_taken(begin, tmp_path, base):
    config = begin("", "checkpoint.initial_load_in_hf=false", base=base)
    begin(published(tmp_path / "same", config), base=base)


def test_those_of_another_are_refused(begin, tmp_path):
    config = begin("", "checkpoint.initial_load_in_hf=false")
    smaller, shorter = (
        published(tmp_path / "a", config, vocab_size=99),
        published(tmp_path / "b", config, num_hidden_layers=1),
    )
    with pytest.raises(
        ConfigError, match=r"weights of llama3 .*, got '.*/a', where \S+embed_tokens.weight is \[99, 256\]"
    ):
        begin(smaller)
    with pytest.raises(ConfigError, match=r"where model.layers.1.\S+ is missing"):
        begin(shorter)


def test_shard_that_was_not_downloaded_is_named(begin, tmp_path):
    folder = published(tmp_path, begin("", "checkpoint.initial_load_in_hf=false"), max_shard_size="5MB")
    begin(folder)
    shard = max(folder.glob("*.safetensors"))
    shard.unlink()
    with pytest.raises(ConfigError, match=f"all files of its index, got '.*' without {shard.name}"):
        begin(folder)


def test_folder_without_them(begin, tmp_path):
    with pytest.raises(ConfigError, match=r"^checkpoint(er)?.initial_load_path must be a folder with safetensors, got"):
        begin(tmp_path / "nowhere")
    (tmp_path / "model.safetensors").write_bytes(b"cut short")
    with pytest.raises(ConfigError, match="initial_load_path must be readable"):
        begin(tmp_path)
    with pytest.raises(ConfigError, match="which has safetensors: set "):
        begin(tmp_path, "checkpoint.initial_load_in_hf=false")


def test_checkpoint_of_torchtitans(begin, tmp_path):
    dcp.save({"tok_embeddings.weight": torch.zeros(2048, 256)}, checkpoint_id=tmp_path / "step-1", no_dist=True)
    with pytest.raises(ConfigError, match=r"where layers.0.*is missing"):
        begin(tmp_path / "step-1", "checkpoint.initial_load_in_hf=false")
    with pytest.raises(ConfigError, match=r"of a checkpoint's step, got '.*', which has step-1"):
        begin(tmp_path, "checkpoint.initial_load_in_hf=false")


def test_checkpoint_elsewhere_is_left_to_torchtitan(begin):
    begin("s3://bucket/step-1", "checkpoint.initial_load_in_hf=false")
