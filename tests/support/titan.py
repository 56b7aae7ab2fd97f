"""The API of the installed TorchTitan, for the tests' own models, trainers and data. A new release changes this file.

Tests name options as TorchTitan 0.3 does, because files and arguments may do so on every release.
"""

import dataclasses
import importlib
import re
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import nn
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.trainer import Trainer

from monarch_titan.installation import versions
from monarch_titan.options.overlay import derive
from monarch_titan.titan import installed
from monarch_titan.titan.configuration import names

MINOR = versions.torchtitan()

if MINOR == 3:
    from torchtitan.components.dataloader import BaseDataLoader, DataloaderExhaustedError
    from torchtitan.components.metrics import MetricsProcessor
    from torchtitan.components.optimizer import LRSchedulersContainer, OptimizersContainer, ParamGroupConfig
    from torchtitan.components.validate import Validator
    from torchtitan.protocols.model import BaseModel
    from torchtitan.protocols.model_spec import ModelSpec
else:
    from torchtitan.components import optim as _optim
    from torchtitan.components.data.loader import BaseDataLoader, DataloaderExhaustedError
    from torchtitan.components.data.types import TokenizedTrainingMicrobatch
    from torchtitan.components.optim import LRSchedulersContainer, OptimizersContainer
    from torchtitan.components.validator import Validator
    from torchtitan.models.base.model import BaseModel
    from torchtitan.observability.metrics import MetricsProcessor

__all__ = ["BaseDataLoader", "DataloaderExhaustedError", "LRSchedulersContainer", "MetricsProcessor", "Validator"]


def by_release(on_0_3, on_0_4, *later):
    """Return the value for the installed release. The last one holds for all that follow."""
    values = (on_0_3, on_0_4, *later)
    return values[min(MINOR - 3, len(values) - 1)]


LOG = by_release("log", "log", "log_async")
"""The method of the metrics processor that gets a step's loss."""
GENERATOR = by_release("batch_generator", "microbatch_generator")
PASSES = by_release("forward_backward_step", "forward_backward")
"""The method of a trainer's ``core`` that computes the gradients."""
CHECKPOINTER = by_release("checkpoint", "checkpointer")
"""The section of the configuration."""

WORDS = 264
"""The vocabulary that the byte tokenizer needs."""


# Options -------------------------------------------------------------------------------------------------------------

_SECTIONS = "activation_checkpoint|checkpoint|comm|dataloader|lr_scheduler|optimizer|parallelism|profiler|training"
_COMPUTED = {
    "dataloader.dataset": lambda config: installed.titan_options(config).data.name,
    "dataloader.dataset_path": lambda config: installed.titan_options(config).data.path,
    "validator.dataloader.dataset_path": lambda config: installed.titan_options(config).validation_data.path,
    "validator.dataloader.dataset": lambda config: installed.titan_options(config).validation_data.name,
    "optim.optimizer.optimizers.0.name": lambda config: config.optim.optimizer.optimizers[0]._owner.__name__,
    "checkpoint.enable": lambda config: config.checkpointer is not None,
    "profiler.trace.enable": lambda config: config.profiler.trace is not None,
    "validator.enable": lambda config: config.validator is not None,
    "compile.enable_async_tensor_parallel": lambda config: installed.titan_options(config).async_tp,
    "dataloader.infinite": lambda config: installed.titan_options(config).data.infinite,
    "metrics.enable_tensorboard": lambda config: installed.titan_options(config).tensorboard,
    "metrics.enable_wandb": lambda config: installed.titan_options(config).wandb,
    "compile.enable": lambda config: installed.titan_options(config).compiled,
    "training.local_batch_size": lambda config: installed.titan_options(config).local_batch,
}
"""Options that later releases have in another form."""


def named(text):
    """Return a text with one name for each option, because messages may use any name that a file can have."""
    text = re.sub(r" \([\w.]+ now\)", "", text)
    pattern = rf"(?<![\w./])(validator\.)?({_SECTIONS})((\.\w+)+|(?=: ))"
    return re.sub(pattern, lambda found: names.current_name(names.COMPUTED.get(found[0], found[0])), text)


def says(message, part):
    """Return whether a text or an error contains a part, whatever each calls the options."""
    return named(part) in named(str(message))


def _path(name):
    return name if MINOR == 3 else names.current_name(name)


def option(config, name):
    """Return the value of an option or a section."""
    if MINOR > 3 and (computed := _COMPUTED.get(name) or _COMPUTED.get(_path(name))):
        return computed(config)
    for key in _path(name).split("."):
        config = config[key] if type(config) is dict else config[int(key)] if key.isdecimal() else getattr(config, key)
    return config


def set_option(config, name, value):
    section, _, key = _path(name).rpartition(".")
    setattr(option(config, section) if section else config, key, value)


# Configurations ------------------------------------------------------------------------------------------------------


DEBUG_MODELS = [
    *((family, f"{family}_debugmodel") for family in ("llama3", "qwen3", "deepseek_v3", "gpt_oss")),
    ("qwen3", "qwen3_moe_debug"),
]
"""Arguments of ``debug_config``."""


def debug_module(family):
    """Return the name of the module with TorchTitan's debug configurations of a family of models."""
    return by_release(f"torchtitan.models.{family}.config_registry", f"torchtitan_recipes.tests.models.{family}")


def experiment(name):
    """Return the module with the Llama 3 of one of TorchTitan's experiments, for ``torchtitan.module``."""
    return by_release("", "torchtitan_recipes.tests.") + f"{name}.llama3"


def debug_config(family="llama3", function=None, *, attention="flex", seq_len=None, batch=None, layers=None):
    """Return one of TorchTitan's debug configurations, which compiles nothing. gpt-oss chooses its own attention."""
    function = function or f"{family}_debugmodel"
    if MINOR == 3:
        function += "_varlen_attn" if attention == "varlen" else ""
        config = getattr(importlib.import_module(debug_module(family)), function)()
        config.training.seq_len = seq_len or config.training.seq_len
        config.training.local_batch_size = batch or config.training.local_batch_size
    else:
        choices = {"seq_len": seq_len} if seq_len else {}
        choices |= {} if family == "gpt_oss" else {"attn_backend": attention}
        config = getattr(importlib.import_module(debug_module(family)), function)(**choices)
        compile_nothing(config.model)
        if batch:
            config.training.num_tokens_per_microbatch_per_dp_rank = batch * config.model.max_context_length
    model = model_of(config)
    model.layers = model.layers[:layers]
    return config


def hf_adapter(config):
    """Return TorchTitan's adapter between the names of the model and those of Hugging Face."""
    kind = config.model_spec.state_dict_adapter if MINOR == 3 else type(config.model)._owner.state_dict_adapter_cls
    return kind(model_of(config), None)


def compile_nothing(model):
    if MINOR > 3:
        (model.local_compile_regions if MINOR == 4 else model.local_compile.regions).clear()


def model_of(config):
    return config.model_spec.model if MINOR == 3 else config.model


def set_model(config, model):
    """Replace the model's configuration. An ``Unsharded`` model also does without FSDP on 0.3."""
    if MINOR >= 5:  # the length of a sequence is the model's
        model.max_context_length = config.model.max_context_length
    if MINOR > 3:
        config.model = model
    elif isinstance(model, Unsharded.Config):
        config.model_spec = ModelSpec("own", "tiny", model, unchanged, None, None, None)
    else:
        config.model_spec.model = model


def around_sharding(config, function):
    """Let ``function(shard, model, **arguments)`` shard the model."""
    if MINOR == 3:
        config.model_spec.parallelize_fn = partial(function, config.model_spec.parallelize_fn)
        return
    shard = type(config.model)._owner.parallelize
    config.model = subclassed(config.model, parallelize=lambda model, **arguments: function(shard, model, **arguments))


def subclassed(section, **members):
    """Return a section as the configuration of a subclass with further members."""
    kind = dataclass(kw_only=True, slots=True)(type("Config", (type(section),), {}))
    type("Own", (type(section)._owner,), {"Config": kind, "__module__": __name__, **members})
    return derive(section, kind)


def set_checkpoints(config, **options):
    """Switch checkpoints on, with TorchTitan's defaults for the other options."""
    setattr(config, CHECKPOINTER, CheckpointManager.Config(**by_release({"enable": True}, {}), **options))


def optim(owner):
    """Return the owner of optimizers and schedules: in a configuration, or in the ``core`` of a trainer."""
    return owner if MINOR == 3 else owner.optim


def optimizers(*groups, implementation="fused"):
    """Return the configuration of optimizers. Each group is a pattern, an optimizer's name and its arguments."""
    if MINOR == 3:
        groups = [
            ParamGroupConfig(pattern=each, optimizer_name=name, optimizer_kwargs=own) for each, name, own in groups
        ]
        return OptimizersContainer.Config(param_groups=groups, implementation=implementation)
    kernels = {"AdamW": {"fused": implementation == "fused", "foreach": implementation == "foreach"}}
    kernels["Adam"] = {"fused": implementation == "fused"}
    groups = [
        getattr(_optim, name).Config(pattern=pattern, **kernels.get(name, {}) | own) for pattern, name, own in groups
    ]
    return OptimizersContainer.Config(optimizers=groups)


# Models --------------------------------------------------------------------------------------------------------------


def unchanged(model, **_):
    return model


class OwnModel(BaseModel):
    """A model without TorchTitan's blocks."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseModel.Config):
        vocab_size: int = 300
        layers: int = 2
        if MINOR >= 5:
            max_context_length: int = 128

        def update_from_config(self, **_):
            pass

        def get_nparams_and_flops(self, model, seq_len):
            return 1, 1

        # TorchTitan 0.5 has these in place of that method.

        def get_parameter_counts(self, model):
            return 1, 1

        def build_flops_estimator(self, model, *, seq_len):
            return lambda batch: 1

    def _apply_fsdp(self, **_):
        pass


class Unsharded(OwnModel):
    """One that trains without FSDP. Its ``forward`` gets the tokens, and the further values of a ``microbatch``."""

    @dataclass(kw_only=True, slots=True)
    class Config(OwnModel.Config):
        pass

    def verify_module_protocol(self):
        pass

    def preprocess_inputs(self, batch, **_):
        return batch["input"], batch["labels"], {name: batch[name] for name in batch.keys() - {"input", "labels"}}, {}

    parallelize = unchanged


@torch.no_grad()
def logits(model, tokens):
    """Return the output of one of TorchTitan's models for one sequence."""
    positions = torch.arange(len(tokens))
    if MINOR > 3:
        return model(tokens, positions, model._get_attention_metadata(positions))
    masks = model.get_attention_masks(positions=positions[None])
    return model(tokens[None], positions=positions[None], attention_masks=masks)[0]


def experts_of(layer):
    """Return the part of a block's configuration that has weights of routed experts."""
    return layer.moe.routed_experts.inner_experts if MINOR == 3 else layer.feed_forward.routed_experts.w13


def shrink(model, layers, dim, heads=2, hidden_dim=None):
    """Cut a Llama 3 down to this size."""
    hidden_dim = hidden_dim or 2 * dim
    init = {"weight": partial(nn.init.trunc_normal_, std=0.02), "bias": nn.init.zeros_}
    model.dim = model.tok_embeddings.embedding_dim = model.norm.normalized_shape = model.lm_head.in_features = dim
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = WORDS
    model.tok_embeddings.param_init = model.lm_head.param_init = init
    if MINOR == 3:
        model.layers = [_block_of_0_3(model, heads, hidden_dim, init) for _ in range(layers)]
        return
    from torchtitan.models.common.rope import ComplexRoPE
    from torchtitan.models.llama3.flavors import _build_llama3_layers

    is_varlen = "Varlen" in type(model.layers[0].attention.inner_attention).__qualname__
    model.layers = _build_llama3_layers(
        n_layers=layers,
        dim=dim,
        n_heads=heads,
        hidden_dim=hidden_dim,
        rope=ComplexRoPE.Config(dim=dim // heads, max_context_length=model.max_context_length),
        attn_backend="varlen" if is_varlen else "flex",
        enable_sp=True,
    )


def _block_of_0_3(model, heads, hidden_dim, init):
    from torchtitan.models.common import ComplexRoPE
    from torchtitan.models.common.config_utils import make_ffn_config, make_gqa_config
    from torchtitan.models.llama3.model import Llama3TransformerBlock

    attention = make_gqa_config(
        dim=model.dim,
        n_heads=heads,
        wqkv_param_init=init,
        wo_param_init=init,
        inner_attention=replace(model.layers[0].attention.inner_attention),
        rope=ComplexRoPE.Config(dim=model.dim // heads, max_seq_len=1024),
    )
    feed_forward = make_ffn_config(dim=model.dim, hidden_dim=hidden_dim, w1_param_init=init, w2w3_param_init=init)
    return Llama3TransformerBlock.Config(
        attention_norm=replace(model.norm), ffn_norm=replace(model.norm), attention=attention, feed_forward=feed_forward
    )


_WIDTHS = {
    *("dim", "vocab_size", "num_embeddings", "embedding_dim", "in_features", "out_features", "normalized_shape"),
    *("head_dim", "kv_lora_rank", "qk_nope_head_dim", "qk_rope_head_dim", "v_head_dim", "packed_kv_head_dim"),
    *("hidden_dim", "global_vocab_size"),
}


def narrow(config, divisor=4):
    """Divide the width of a debug model of any family."""
    _narrow([model_of(config), config.loss], "", divisor, set())
    return config


def _narrow(part, name, divisor, seen):
    if isinstance(part, list):
        for each in part:
            _narrow(each, name, divisor, seen)
    elif dataclasses.is_dataclass(part) and id(part) not in seen and name != "sharding_config":
        seen.add(id(part))  # layers share some
        if name == "wqkv":  # its own initializer has the original shape built in
            part.param_init = dict.fromkeys(part.param_init, partial(nn.init.normal_, std=0.05))
        for field in dataclasses.fields(part):
            value = getattr(part, field.name)
            if field.name in _WIDTHS and (value or 0) > 1 and (name, field.name) != ("gate", "out_features"):
                setattr(part, field.name, value // divisor)
            _narrow(value, field.name, divisor, seen)


# Data ----------------------------------------------------------------------------------------------------------------


def microbatch(tokens, labels, **further):
    """Return what a dataloader yields for one sequence. The model gets the further values as keywords."""
    positions = torch.arange(len(tokens))
    if MINOR == 3:
        return {"input": tokens[None], "positions": positions[None], **further}, labels[None]
    return TokenizedTrainingMicrobatch(
        input=tokens,
        labels=labels,
        positions=positions,
        padding_mask=positions < 0,
        loss_token_counts=(labels >= 0).sum(),
        routing_token_counts=torch.tensor([len(tokens)]),
        model_kwargs=further,
    )


def rows_of(batch, seq_len=None):
    """Return the inputs and the labels of a dataloader's batch, each tensor with one row per sequence."""
    if MINOR == 3:
        return tuple(batch)
    shape = (-1, seq_len or len(batch.labels))
    return {"input": batch.input.view(shape), "positions": batch.positions.view(shape)}, batch.labels.view(shape)


def loader_arguments(seq_len, batch, snapshot_every_n_steps=1):
    """Return the sizes with which TorchTitan's trainer builds a dataloader."""
    if MINOR == 3:
        return {"seq_len": seq_len, "local_batch_size": batch, "snapshot_every_n_steps": snapshot_every_n_steps}
    return {"max_context_length": seq_len, "num_tokens_per_microbatch": batch * seq_len}


# Trainers ------------------------------------------------------------------------------------------------------------


def mesh_state():
    """Return what TorchTitan keeps in global variables about the device and the meshes."""
    if MINOR == 3:
        from torchtitan.distributed import parallel_dims, utils

        return parallel_dims.device_type, utils.get_spmd_backend()
    from torchtitan.distributed import parallelism_context, spmd_types

    return parallelism_context.device_type, spmd_types.spmd_sparse_mesh()


def core(trainer):
    """Return the owner of the model and the checkpointer."""
    return trainer if MINOR == 3 else trainer.engine


def with_core(mixin, trainer=Trainer):
    """Return a base class for a subclass of ``trainer``, with which its ``core`` has the mixin."""
    if MINOR == 3:
        return mixin
    return type("OwnEngine", (), {"engine_cls": type("Engine", (mixin, trainer.engine_cls), {})})


def finished_steps(trainer):
    return trainer.step if MINOR == 3 else trainer.engine.num_completed_steps


def current_step(trainer):
    """Return the number of the step in progress, at the start of ``train_step``."""
    return finished_steps(trainer) + (MINOR > 3)


def count_step(trainer):
    """Do what TorchTitan's loop does before ``train_step``."""
    if MINOR == 3:
        trainer.step += 1


def backward(trainer, data, owner=Trainer):
    """Compute the gradients of a batch, and return the loss. On 0.3, the method is that of the class ``owner``."""
    inputs, labels = rows_of(data)
    tokens = torch.tensor(labels.numel())
    if MINOR > 3:
        counts = {"global_loss_token_counts": tokens, "global_routing_token_counts": tokens[None]}
        return trainer.engine.forward_backward(microbatch_groups=[[data]], **counts).loss
    trainer.optimizers.zero_grad()
    return owner.forward_backward_step(trainer, input_dict=inputs, labels=labels, global_valid_tokens=tokens)


def update(trainer, loss):
    """Step the optimizers directly, and log."""
    optim(core(trainer)).optimizers.step()
    optim(core(trainer)).lr_schedulers.step()
    if MINOR > 3:
        trainer.engine.num_completed_steps += 1
    if trainer.metrics_processor.should_log(finished_steps(trainer)):
        more = {"num_flops": 0} if MINOR >= 5 else {}
        getattr(trainer.metrics_processor, LOG)(finished_steps(trainer), loss.item(), loss.item(), 0.0, **more)
