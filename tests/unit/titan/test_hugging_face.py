"""The exported folder gives the same model in ``transformers``."""

import dataclasses
import json

import pytest
import torch
import transformers
from safetensors.torch import save_file
from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers, processors
from torchtitan.components.tokenizer import HuggingFaceTokenizer
from torchtitan.config.override import apply_overrides

from monarch_titan.titan import installed
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.hf.hugging_face import complete, find_experts, for_transformers
from monarch_titan.titan.rules.common_rules import tokenizer_notes
from monarch_titan.training.trainer import as_monarch
from tests.support.titan import DEBUG_MODELS, MINOR, debug_config, hf_adapter, logits, model_of, shrink

TEXT = "d\u00e9j\u00e0 vu \U0001f642\n"


@pytest.mark.parametrize(("family", "function"), [*DEBUG_MODELS, ("llama3", "unfused")])
@pytest.mark.slow
def test_exported_folder_is_the_same_model(tmp_path, family, function):
    config = as_monarch(debug_config(family, None if function == "unfused" else function, layers=2))
    if function == "unfused":  # on TorchTitan 0.3, one projection for each of queries, keys and values
        shrink(model_of(config), layers=2, dim=64)
    if family == "deepseek_v3" and MINOR == 3:  # transformers has no other, and later releases choose it
        moe = model_of(config).layers[1].moe
        moe.router = dataclasses.replace(moe.router, score_func="sigmoid")
    installed.cpu().adapt_to_device(config)
    apply_overrides(config.override, config)
    torch.manual_seed(0)
    model = model_of(config).build()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.normal_(std=0.05)
        for name, buffer in model.named_buffers():
            if "expert_bias" in name and family != "gpt_oss":  # transformers has no place for it there
                buffer.normal_(std=0.05)
    adapter = hf_adapter(config)
    find_experts(adapter)
    adapter = for_transformers(adapter)
    weights = {name: tensor.contiguous().clone() for name, tensor in adapter.to_hf(model.state_dict()).items()}
    save_file(weights, tmp_path / "model.safetensors", {"format": "pt"})
    assert complete(tmp_path, model_of(config), ByteTokenizer(), "none")

    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path, dtype=torch.float32)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path)
    ids = tokenizer(TEXT)["input_ids"]
    assert ids == ByteTokenizer().encode(TEXT, add_eos=False)
    assert tokenizer.decode(ids, skip_special_tokens=True) == TEXT
    tokens = torch.tensor([ids])
    with torch.no_grad():
        ours, theirs = logits(model.eval(), tokens[0]), loaded(tokens).logits[0]
    bfloat16 = any("experts" in name for name in weights)
    assert (theirs - ours).norm() < (2e-2 if bfloat16 else 1e-5) * ours.norm()


NAMES = {"bos_token": "<begin>", "eos_token": {"content": "<end>"}}


@pytest.fixture
def assets(tmp_path):
    """Writes a folder with a tokenizer of bytes, <begin> and <end>; ``template`` is what it adds by itself."""

    def write(template="$A", **files):
        tokenizer = Tokenizer(models.BPE({character: i for i, character in enumerate(BYTES)}, []))
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        tokenizer.decoder = decoders.ByteLevel()
        tokenizer.add_special_tokens([AddedToken("<begin>"), AddedToken("<end>")])
        special = [("<begin>", BEGIN), ("<end>", END)]
        tokenizer.post_processor = processors.TemplateProcessing(single=template, special_tokens=special)
        folder = tmp_path / "assets"
        folder.mkdir()
        tokenizer.save(str(folder / "tokenizer.json"))
        for name, content in files.items():
            (folder / f"{name}.json").write_text(json.dumps(content))
        return folder

    return write


BYTES = sorted(pre_tokenizers.ByteLevel.alphabet())
BEGIN, END = 256, 257


def exported(tmp_path, assets, family="llama3", **options):
    """What transformers reads of an export: configuration, settings of ``generate`` and tokenizer."""
    folder = tmp_path / "model"
    folder.mkdir()
    tokenizer = HuggingFaceTokenizer(tokenizer_path=str(assets))
    complete(folder, model_of(debug_config(family)), tokenizer, str(assets), **options)
    return (
        transformers.AutoConfig.from_pretrained(folder),
        transformers.GenerationConfig.from_pretrained(folder),
        transformers.AutoTokenizer.from_pretrained(folder),
    )


@pytest.mark.parametrize("family", ["llama3", "qwen3", "gpt_oss"])
@pytest.mark.parametrize(
    ("template", "files"),
    [
        ("$A", {"tokenizer_config": NAMES}),
        ("$A", {"special_tokens_map": NAMES}),
        ("<begin> $A", {"tokenizer_config": NAMES | {"tokenizer_class": "PreTrainedTokenizerFast"}}),
        pytest.param("<begin> $A <end>", {}, marks=pytest.mark.until(3, "later tokenizers do not infer these tokens")),
    ],
)
def test_generation_stops_at_the_token_that_ends_documents(tmp_path, assets, family, template, files):
    config, generation, tokenizer = exported(tmp_path, assets(template, **files), family)
    for known in (config, generation, tokenizer):
        assert (known.bos_token_id, known.eos_token_id) == (BEGIN, END)
    # transformers 4 would add token_type_ids, which generate refuses.
    assert tokenizer.init_kwargs["model_input_names"] == ["input_ids", "attention_mask"]
    trained = HuggingFaceTokenizer(tokenizer_path=str(tmp_path / "assets"))
    text = "It 's  3.14 , isn't it ?\n"
    assert tokenizer(text)["input_ids"] == trained.encode(text, add_bos=True, add_eos=False)


def test_no_end_is_made_up_for_a_tokenizer_without_one(tmp_path, assets):
    config, generation, _ = exported(tmp_path, assets())
    assert config.eos_token_id is generation.eos_token_id is None, "transformers takes 2 where there is nothing"


def test_missing_end_is_told_before_a_run(assets):
    folder = assets()
    config = as_monarch(debug_config())
    config.hf_assets_path = str(folder)
    (note,) = tokenizer_notes(installed.titan_options(config))
    assert note.endswith(f"give {folder / 'tokenizer_config.json'} an eos_token")
    (folder / "tokenizer_config.json").write_text(json.dumps(NAMES))
    assert tokenizer_notes(installed.titan_options(config)) == []


def test_settings_of_generate_are_kept(tmp_path, assets):
    ours = {"eos_token_id": [7], "temperature": 0.6, "do_sample": True}
    _, generation, _ = exported(tmp_path, assets(tokenizer_config=NAMES, generation_config=ours))
    assert (generation.eos_token_id, generation.temperature) == ([7, END], 0.6)


def test_configuration_says_nothing_of_published_weights(tmp_path, assets):
    """A folder of a larger model, in FP8, with a context of its own."""
    published = {
        "model_type": "qwen3",
        "hidden_size": 5120,
        "layer_types": ["full_attention"] * 64,
        "max_position_embeddings": 40960,
        "pad_token_id": 151643,
        "quantization_config": {"quant_method": "fp8"},
        "torch_dtype": "bfloat16",
        "attention_dropout": 0.25,
    }
    folder = assets(tokenizer_config=NAMES, config=published)
    config, _, _ = exported(tmp_path, folder, "qwen3", dtype="float16")
    assert not hasattr(config, "quantization_config")
    assert len(config.layer_types) == config.num_hidden_layers == len(model_of(debug_config("qwen3")).layers)
    assert (config.dtype, config.pad_token_id) == (torch.float16, None)
    assert (config.max_position_embeddings, config.attention_dropout) == (40960, 0.25)
