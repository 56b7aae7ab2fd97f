"""Configuration functions of projects with classes that this package does not know."""

from __future__ import annotations

import dataclasses
import threading
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import torch
from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.components.tokenizer import HuggingFaceTokenizer

from monarch_titan.options.overlay import derive
from monarch_titan.titan import installed
from monarch_titan.titan.configuration.registry import for_debugging
from monarch_titan.training.trainer import MonarchTrainer
from tests.support import titan
from tests.support.titan import MINOR, OwnModel, model_of, subclassed

if TYPE_CHECKING:
    from decimal import Decimal


def stock():
    config = installed.base_configs().debug_config("llama3")
    del model_of(config).layers[1:]
    return config


def with_model(model):
    config = stock()
    titan.set_model(config, model)
    return config


def unsharded(model, dataloader):
    """Return a job with TorchTitan's defaults for an ``Unsharded`` model."""
    config = MonarchTrainer.Config(
        dataloader=dataloader, loss=CrossEntropyLoss.Config(), **titan.by_release({}, {"model": model})
    )
    titan.set_model(config, model)
    return for_debugging(config)


class Table(OwnModel):
    @dataclass(kw_only=True, slots=True)
    class Config(OwnModel.Config):
        pass

    def __init__(self, config):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.empty(config.vocab_size, 2))


def without_blocks():
    return with_model(Table.Config())


def own_class():
    return with_model(subclassed(model_of(stock())))


def needs_ranks():
    return with_model(subclassed(model_of(stock()), __init__=lambda self, config: torch.distributed.get_rank()))


def sharded_by(function):
    config = stock()
    titan.around_sharding(config, lambda _, model, **arguments: function(model, **arguments))
    return config


def other_arguments():
    return sharded_by(lambda model, *, mesh: model)


def needs_gpus():
    def parallelize(model, **_):
        raise ValueError("these kernels need a GPU")

    return sharded_by(parallelize)


def own_optimizer():
    config = stock()
    holder = titan.optim(config)
    holder.optimizer = subclassed(holder.optimizer)
    holder.lr_scheduler = subclassed(dataclasses.replace(holder.lr_scheduler, total_steps=10))
    if MINOR == 3:
        config.optimizer.param_groups[0].optimizer_name = "Lion"
        config.optimizer.param_groups[0].optimizer_kwargs = {"momentum_dtype": torch.bfloat16}
    return config


def own_tokenizer():
    config = stock()
    config.hf_assets_path = "cl100k_base"
    config.tokenizer = subclassed(HuggingFaceTokenizer.Config(), __init__=lambda self, **_: None)
    return config


def own_fields():
    config = stock()

    @dataclass(kw_only=True, slots=True)
    class Metrics(type(config.metrics)):
        price: Decimal | None = None
        lock: Any = field(default_factory=threading.Lock)
        scales: Any = field(default_factory=lambda: torch.ones(2))
        kind: Any = Table.Config
        hooks: dict[str, Any] = field(default_factory=lambda: {"log": print})

    config.metrics = derive(config.metrics, Metrics)
    return config


def own_loader():
    """A loader with a ``dataset_path`` of its own kind."""
    if MINOR == 3:
        from torchtitan.components.dataloader import BaseDataLoader as Loader
    else:
        from torchtitan.components.data import GrainDataLoader as Loader

    @dataclass(kw_only=True, slots=True)
    class Config(Loader.Config):
        dataset_path: list[str] = field(default_factory=lambda: ["web", "code"])

    config = stock()
    config.dataloader = Config(dataset=range(4))
    return config


def graph_trainer():
    from torchtitan.experiments.graph_trainer.llama3.model import GraphTrainerLlama3Model

    return with_model(derive(model_of(stock()), GraphTrainerLlama3Model.Config))


def backend(flavor="full"):
    """The model of ``published/config.json`` on the transformers backend."""
    from torchtitan.experiments import transformers_modeling_backend as package

    if MINOR == 3:
        from torchtitan.experiments.transformers_modeling_backend.configs import TransformersBackendConfig

        config = derive(stock(), TransformersBackendConfig)
        config.model_spec = package.model_registry(flavor)
        config.hf_model = "published"
    else:
        config = with_model(package.build_model_config(flavor, seq_len=128, hf_model="published"))
        titan.compile_nothing(config.model)
    config.loss = CrossEntropyLoss.Config(global_vocab_size=300)
    return config


def backend_with_experts():
    return backend("debugmodel_moe")
