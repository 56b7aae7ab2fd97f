"""The files that ``transformers`` needs besides the weights: model configuration, tokenizer and generation settings.

``config.json`` is derived from the trained model. Its values override a ``config.json`` in ``hf_assets_path``, which
may describe a model of a different size.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from monarch_titan.data.chat.chats import answer_ends
from monarch_titan.options.given import lookup
from monarch_titan.titan.byte_tokenizer import NUM_BYTES, ByteTokenizer
from monarch_titan.titan.hf.hub import GENERATION_CONFIG, TEMPLATE_FILE, TOKENIZER_CONFIG, TOKENIZER_FILES, copy_files
from monarch_titan.titan.hf.transformers_config import try_describe

# Names of the byte tokenizer's special tokens.
BEGIN = "<|begin_of_text|>"
END = "<|end_of_text|>"


DROPPED_KEYS = (
    *("_name_or_path", "auto_map", "dtype", "torch_dtype", "transformers_version"),
    *("layer_types", "num_nextn_predict_layers", "quantization_config", "rope_parameters", "task_specific_params"),
    "transformers_weights",
)
"""Keys of a published ``config.json`` that describe the published weights, not the exported, unquantized ones."""


def library_of(tokenizer: Any) -> Any:
    """Return the ``tokenizers.Tokenizer`` in a tokenizer, or None: a project's own may wrap another library."""
    library = getattr(tokenizer, "tokenizer", None)
    return library if hasattr(library, "get_added_tokens_decoder") else None


def special_ids(tokenizer: Any) -> set[int]:
    """Return the ids of a tokenizer's special tokens."""
    special = {getattr(tokenizer, "bos_id", None), getattr(tokenizer, "eos_id", None)}
    if (library := library_of(tokenizer)) is not None:
        special |= {number for number, token in library.get_added_tokens_decoder().items() if token.special}
    return {number for number in special if number is not None}


def document_delimiters(tokenizer: Any) -> tuple[int | None, int | None]:
    """Return the ids of the special tokens before and after each training document, or None for a missing one.

    TorchTitan's tokenizer adds the tokens named in ``tokenizer_config.json``, and ``tokenizer.json`` may add more.
    """
    try:
        ids = list(tokenizer.encode("a", add_bos=True, add_eos=True)) or [None]
    except (NotImplementedError, TypeError):  # a project's own, which only its dataloader calls
        return None, None
    special = special_ids(tokenizer)
    return ids[0] if ids[0] in special else None, ids[-1] if ids[-1] in special else None


def configured_id(tokenizer: Any, assets: Path, kind: str, *, model: bool = True) -> int | None:
    """Return the id of the token ``bos``, ``eos`` or ``pad`` in a folder. This rule serves training and export.

    The tokenizer's settings have precedence. If ``model`` is true, the fallback is the first id in ``config.json``.
    """
    token = token_text(tokenizer_settings(assets).get(f"{kind}_token"))
    number = tokenizer.token_to_id(token) if token and hasattr(tokenizer, "token_to_id") else None
    if number is None and model:
        number = read_json(assets / "config.json").get(f"{kind}_token_id")
        number = number[0] if isinstance(number, list) and number else number
    return number if isinstance(number, int) and number >= 0 else None


def tokenizer_settings(assets: Path) -> dict[str, Any]:
    """Return the settings in ``tokenizer_config.json``.

    As in ``transformers``, ``special_tokens_map.json`` overrides them if they are in the older format, which has no
    ``added_tokens_decoder``.
    """
    settings = read_json(assets / TOKENIZER_CONFIG)
    return settings if "added_tokens_decoder" in settings else settings | read_json(assets / "special_tokens_map.json")


def special_tokens(tokenizer: Any, assets: Path, vocab_size: int) -> dict[str, int | None]:
    """Return ``bos_token_id``, ``eos_token_id`` and ``pad_token_id`` for ``config.json``.

    The tokens used in training take precedence. The fallback is the token named in ``hf_assets_path``, if the model has
    an embedding for it. None must be written too, or ``transformers`` uses its default id.
    """
    if isinstance(tokenizer, ByteTokenizer):
        return {"bos_token_id": tokenizer.bos_id, "eos_token_id": tokenizer.eos_id, "pad_token_id": None}
    trained = zip(("bos", "eos", "pad"), (*document_delimiters(tokenizer), None), strict=True)
    ids = {kind: configured_id(tokenizer, assets, kind) if number is None else number for kind, number in trained}
    return {f"{kind}_token_id": None if n is None or n >= vocab_size else n for kind, n in ids.items()}


def save_tokenizer(
    folder: Path, tokenizer: Any, assets: Path, ids: dict[str, int | None], positions: int | None, vocab_size: int = 0
) -> None:
    """Write the files with which ``AutoTokenizer`` produces the ids that the model was trained on.

    Args:
        ids: the result of ``special_tokens``.
        positions: the model's maximum sequence length.
        vocab_size: the rows of its embedding.
    """
    if isinstance(tokenizer, ByteTokenizer):
        library = byte_library(vocab_size)
        settings = {}
    else:
        library = library_of(tokenizer)
        settings = read_json(assets / TOKENIZER_CONFIG)
        copy_files(assets, folder, TOKENIZER_FILES)
        if (assets / TEMPLATE_FILE).is_file() and "chat_template" in settings:  # some servers read only the settings
            settings["chat_template"] = (assets / TEMPLATE_FILE).read_text(encoding="utf-8")
    if library is None:  # a custom tokenizer is defined by its files alone
        if settings:
            write_json(folder / TOKENIZER_CONFIG, settings)
        return
    if (begin := document_delimiters(tokenizer)[0]) is not None and ids["bos_token_id"] is None:  # token files lack it
        write_json(folder / "tokenizer.json", json.loads(library.to_str()) | {"post_processor": None})
        settings |= {"add_bos_token": False}
    elif (adding := _adding_begin(library, begin)) is not None:
        adding.save(str(folder / "tokenizer.json"))
        settings |= {"add_bos_token": True} if "add_bos_token" in settings else {}
    elif not (folder / "tokenizer.json").exists():
        library.save(str(folder / "tokenizer.json"))
    names = {kind: ids[f"{kind}_id"] for kind in ("bos_token", "eos_token")}
    if "bos_token" in settings and begin is None:
        del names["bos_token"]  # Qwen's tokenizer has none, although its config.json has an id
    tables = [name for name, value in settings.items() if name.endswith("_token") and isinstance(value, dict)]
    settings |= {name: token_text(settings[name]) for name in tables if "__type" not in settings[name]}
    is_gpt2 = str(settings.get("tokenizer_class")).startswith("GPT2Tokenizer")
    if is_gpt2 and type(library.pre_tokenizer).__name__ != "ByteLevel":
        del settings["tokenizer_class"]  # in transformers 5 it drops further rules, such as SmolLM2's for digits
    # The default class depends on the model family, and Qwen's splits text by different rules.
    defaults: dict[str, Any] = {"tokenizer_class": "PreTrainedTokenizerFast"}
    if (settings.get("tokenizer_class") or defaults["tokenizer_class"]) == "PreTrainedTokenizerFast":
        # In transformers 4, this class also returns token_type_ids, which generate refuses.
        defaults["model_input_names"] = ["input_ids", "attention_mask"]
    defaults |= {kind: library.id_to_token(number) for kind, number in names.items() if number is not None}
    if not settings:
        defaults |= {"pad_token": defaults.get("eos_token"), "model_max_length": positions}
        defaults |= {"clean_up_tokenization_spaces": False}  # True would decode " ." as "."
    missing = {name: value for name, value in defaults.items() if value is not None and settings.get(name) is None}
    write_json(folder / TOKENIZER_CONFIG, settings | missing)


def _adding_begin(library: Any, begin: int | None) -> Any:
    """Return a copy of the tokenizer ``library`` that puts the token ``begin`` before each text, as training did.

    Returns None if there is no such token, or if ``library`` adds it already.
    """
    from tokenizers import Tokenizer, processors

    if begin is None or begin in library.encode("a").ids:
        return None
    adding = Tokenizer.from_str(library.to_str())
    token = library.id_to_token(begin)
    template = processors.TemplateProcessing(single=[token, "$A"], special_tokens=[(token, begin)])
    adding.post_processor = processors.Sequence([*filter(None, [library.post_processor]), template])
    return adding


def token_text(token: Any) -> Any:
    """Return a token's text. TorchTitan also accepts tables that ``transformers`` rejects."""
    return token.get("content") if isinstance(token, dict) else token


def save_generation_config(folder: Path, assets: Path, ids: dict[str, int | None], ends: Sequence[int] = ()) -> None:
    """Write a generation configuration that stops at EOS and at the ``ends`` of answers, with the user's settings."""
    settings: dict[str, Any] = read_json(assets / GENERATION_CONFIG)
    eos = ids["eos_token_id"]
    if not settings:
        padding = eos if ids["pad_token_id"] is None else ids["pad_token_id"]
        configured = read_json(folder / "config.json").get("eos_token_id", eos)
        token_ids = ids | {"eos_token_id": configured, "pad_token_id": padding}
        settings = {name: number for name, number in token_ids.items() if number is not None}
    if ids["bos_token_id"] is None:
        settings.pop("bos_token_id", None)
    stops = _stops(settings)
    if missing := [each for each in dict.fromkeys([eos, *ends]) if each is not None and each not in stops]:
        settings["eos_token_id"] = [*stops, *missing]
    write_json(folder / GENERATION_CONFIG, settings)


def stop_tokens(folder: Path) -> set[int]:
    """Return the tokens at which the model in a folder stops, as far as its files can be read and name any."""
    tokens: set[int] = set()
    for name in ("config.json", GENERATION_CONFIG):
        with contextlib.suppress(OSError, ValueError):
            tokens.update(_stops(read_json(folder / name)))
    return tokens


def _stops(settings: dict[str, Any]) -> list[int]:
    if (stops := settings.get("eos_token_id")) is None:
        return []
    return stops if isinstance(stops, list) else [stops]


def read_json(path: Path) -> dict[str, Any]:
    """Return the content of a JSON file, or an empty dict if the file does not exist."""
    return json.loads(path.read_bytes()) if path.is_file() else {}


def write_json(path: Path, content: dict[str, Any]) -> None:
    """Write a JSON file in the style of ``transformers``."""
    path.write_text(json.dumps(content, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")


def byte_library(vocab_size: int) -> Any:
    """Build the byte tokenizer with ``tokenizers``: a BPE in which every character falls back to bytes.

    llama.cpp needs a token for each row of the embedding. No text gives the unused ones.
    """
    from tokenizers import AddedToken, Tokenizer, decoders, models, processors

    vocabulary = {f"<0x{byte:02X}>": byte for byte in range(NUM_BYTES)} | {BEGIN: NUM_BYTES, END: NUM_BYTES + 1}
    vocabulary |= {f"<unused{number}>": number for number in range(NUM_BYTES + 2, vocab_size)}
    tokenizer = Tokenizer(models.BPE(vocabulary, [], byte_fallback=True))
    tokenizer.add_special_tokens([AddedToken(BEGIN), AddedToken(END)])
    tokenizer.decoder = decoders.Sequence([decoders.ByteFallback(), decoders.Fuse()])
    special = [(BEGIN, NUM_BYTES), (END, NUM_BYTES + 1)]
    tokenizer.post_processor = processors.TemplateProcessing(single=f"{BEGIN} $A", special_tokens=special)
    return tokenizer


def complete(
    folder: Path,
    model: Any,
    tokenizer: Any,
    assets: str,
    dtype: str = "float32",
    special_inputs: list[int] | None = None,
) -> bool:
    """Add the files that ``from_pretrained(folder)`` and ``generate`` need to a folder of weights.

    Returns False if no ``config.json`` was written because ``transformers`` has no such model.

    Args:
        model: TorchTitan's model configuration.
        assets: ``hf_assets_path``.
        dtype: the dtype of the weights.
        special_inputs: the special tokens in the training data, if they are known. The export has a BOS token only
            if that token is among them.
    """
    assets_folder = Path(assets)
    config = {
        name: value for name, value in read_json(assets_folder / "config.json").items() if name not in DROPPED_KEYS
    }
    if not hasattr(model, "vocab_size"):  # not a language model, such as Flux
        if config:
            write_json(folder / "config.json", config)
        return bool(config)
    ids = special_tokens(tokenizer, assets_folder, model.vocab_size)
    if special_inputs is not None and ids["bos_token_id"] not in special_inputs:
        ids["bos_token_id"] = None
    if (derived := try_describe(model)) is not None:
        config = config if config.get("model_type") == derived["model_type"] else {}
        if lookup(derived, "rope_parameters.rope_type") == "longrope":  # its scale depends on the length
            config.pop("max_position_embeddings", None)
        positions = max(derived["max_position_embeddings"], config.get("max_position_embeddings") or 0)
        config |= derived | {"max_position_embeddings": positions}
    if config:
        ends = config.get("eos_token_id")  # a chat model has several
        kept = {"eos_token_id": ends} if isinstance(ends, list) and ids["eos_token_id"] in ends else {}
        write_json(folder / "config.json", config | ids | kept | {"dtype": dtype, "torch_dtype": dtype})
    save_tokenizer(folder, tokenizer, assets_folder, ids, config.get("max_position_embeddings"), model.vocab_size)
    save_generation_config(folder, assets_folder, ids, answer_ends(tokenizer))
    return bool(config)


class GptOssAdapter:
    """A wrapper of TorchTitan's gpt_oss adapter that exports unquantized experts.

    ``transformers`` expects them transposed, and under different names than quantized experts.
    """

    def __init__(self, adapter: Any) -> None:
        self._adapter = adapter
        self.fqn_to_index_mapping = None  # the original mapping describes the quantized files

    def to_hf(self, state: dict[str, Any]) -> dict[str, Any]:
        exported = {}
        for name, tensor in self._adapter.to_hf(state).items():
            if name.endswith("_blocks"):
                exported[name.removesuffix("_blocks")] = tensor.transpose(1, 2).contiguous()
            else:
                exported[name] = tensor
        return exported


def find_experts(adapter: Any) -> None:
    """Correct the experts' names in TorchTitan 0.3.0's gpt_oss adapter, which otherwise skips their weights."""
    shapes = {"mlp1_weight": "_EGD", "mlp1_bias": "_EG", "mlp2_weight": "_EDF", "mlp2_bias": "_ED"}
    for hf_name, titan_name in getattr(adapter, "from_hf_map", {}).items():
        if (shape := shapes.get(str(titan_name).rpartition(".")[2])) is not None:
            adapter.from_hf_map[hf_name] = titan_name + shape


def for_transformers(adapter: Any) -> Any:
    """Return an adapter that produces the weight names that ``transformers`` loads."""
    return GptOssAdapter(adapter) if type(adapter).__name__ == "GptOssStateDictAdapter" else adapter
