"""The parts of the trainer on TorchTitan 0.4: CPU kernels, dataloaders and refused subclasses."""

from __future__ import annotations

import itertools
import json
import pickle
from dataclasses import dataclass, replace

import pytest
import torch
from torchtitan.models.common.attention import FlexInnerAttention, SlidingWindowFlexInnerAttention, VarlenInnerAttention

from monarch_titan import ConfigError, MonarchTrainer
from monarch_titan.config.loader import load
from monarch_titan.data.reading.text_dataset import LocalTextDataset
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.rank.data_position import ShardBatches
from monarch_titan.titan import installed, moved_names
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.text_loader import LocalTextDataLoader
from monarch_titan.titan.v4 import compat
from monarch_titan.titan.v4.cpu import grouped_product
from monarch_titan.titan.v4.models import CONTEXT
from monarch_titan.training.trainer import monarch_trainer
from tests.support.runs import own_engine, small


def assert_same_with_gradients(ours, expected, inputs, **tolerance):
    weights = torch.randn_like(expected)
    results = [(out, *torch.autograd.grad(out, inputs, weights)) for out in (ours, expected)]
    torch.testing.assert_close(*results, **tolerance)


if moved_names.since(5):
    from torchtitan.models.common.attention.attention import SlidingWindowVarlenInnerAttention

    FLEX_OF_5 = SlidingWindowFlexInnerAttention.Config(sliding_window_size=5)
    VARLEN_OF_5 = SlidingWindowVarlenInnerAttention.Config(sliding_window_size=5)
else:
    FLEX_OF_5 = SlidingWindowFlexInnerAttention.Config(window_size=5)
    VARLEN_OF_5 = VarlenInnerAttention.Config(window_size=(4, 0))


@pytest.mark.parametrize(("sinks", "is_traced"), [(False, False), (True, False), (True, True)])
@pytest.mark.parametrize(
    ("config", "window"),
    [
        (FlexInnerAttention.Config(), 1000),
        (FLEX_OF_5, 5),
        (VarlenInnerAttention.Config(), 1000),
        (VARLEN_OF_5, 5),
    ],
)
def test_attention_follows_its_definition(config, window, sinks, is_traced, monkeypatch):
    monkeypatch.setattr(compat, "is_traced", lambda _: is_traced)
    installed.cpu().adapt_to_device(small.llama3())
    torch.manual_seed(0)
    positions = torch.cat([torch.arange(size) for size in (100, 1, 170, 30)])
    # Grouped queries, and values narrower than keys as in latent attention.
    q, k, v = (torch.randn(301, heads, size, requires_grad=True) for heads, size in ((4, 8), (2, 8), (2, 6)))
    sink = torch.randn(4) if sinks else torch.full((4,), -torch.inf)
    distance = torch.arange(301)[:, None] - torch.arange(301)
    visible = (distance >= 0) & (distance <= positions[:, None]) & (distance < window)
    scores = (0.3 * torch.einsum("qhd,khd->hqk", q, k.repeat_interleave(2, 1))).masked_fill(~visible, -torch.inf)
    shares = torch.cat([scores, sink.view(4, 1, 1).expand(4, 301, 1)], 2).softmax(2)[..., :-1]
    expected = torch.einsum("hqk,khd->qhd", shares, v.repeat_interleave(2, 1))

    metadata = config.build_attention_metadata(positions, max_num_documents=9, max_context_length=170)
    transform = (lambda out, lse: out * torch.sigmoid(lse - sink).unsqueeze(2)) if sinks else None
    ours = config.build()(q, k, v, attention_metadata=metadata, scale=0.3, enable_gqa=True, out_transform=transform)
    assert_same_with_gradients(ours, expected, (q, k, v), atol=2e-5, rtol=1e-4)


def test_experts_round_like_the_grouped_product_of_torch():
    torch.manual_seed(0)
    rows, weight = torch.randn(24, 16).bfloat16().requires_grad_(), torch.randn(3, 32, 16, requires_grad=True)
    offsets = torch.tensor([8, 8, 24], dtype=torch.int32)
    expected = torch._grouped_mm(rows, weight.bfloat16().mT, offs=offsets)
    ours = grouped_product(None, input_RI=rows, weight_EOI=weight, offsets_E=offsets)
    assert_same_with_gradients(ours, expected, (rows, weight), atol=1e-5, rtol=2**-7)


@pytest.fixture
def texts(tmp_path):
    path = tmp_path / "texts.jsonl"
    path.write_text("\n".join(json.dumps({"text": f"text {n} " * (1 + n % 9)}) for n in range(40)))
    return str(path)


def build(config, ranks=2, tokens=48):
    sizes = {"max_context_length": 16, "num_tokens_per_microbatch": tokens}
    return config.build(dp_world_size=ranks, dp_rank=1, tokenizer=ByteTokenizer(), **sizes)


def test_microbatch_consists_of_the_samples_of_local_text(texts):
    dataset = LocalTextDataset(Corpus(texts), ByteTokenizer(), seq_len=16, shard=1, num_shards=2)
    inputs, labels = zip(*itertools.islice(dataset, 3), strict=True)
    batch = next(iter(build(LocalTextDataLoader.Config(dataset_path=texts, shuffle=False))))
    assert torch.equal(batch.labels, torch.cat(labels))
    for name in ("input", "positions"):
        assert torch.equal(getattr(batch, name), torch.cat([sample[name] for sample in inputs]))
    assert (batch.loss_token_counts.tolist(), batch.routing_token_counts.tolist()) == (48, [48])
    deeper = next(iter(build(LocalTextDataLoader.Config(dataset_path=texts, num_mtp_layers=1))))
    assert deeper.loss_token_counts.tolist() == [48, int(batch.positions.count_nonzero())]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["local_text", "workers", "grain"])
def test_positions_are_exact_despite_prefetching(texts, kind):
    config = LocalTextDataLoader.Config(dataset_path=texts, num_workers=int(kind == "workers"))
    config = own_engine.grain_loader(texts) if kind == "grain" else config
    batches, labels, states = ShardBatches(build(config)), [], []
    for _ in range(30):  # more than an epoch
        states.append(batches.position().state)
        labels.append(next(batches).labels)
    for count in (21, 4, 4, 0):
        batches.learn({count: states[count]})
        batches.seek(count)
        other = build(config)
        other.load_state_dict(pickle.loads(pickle.dumps(batches.position().state)))
        for source in (batches, other):
            assert all(torch.equal(a, b.labels) for a, b in zip(labels[count:], source, strict=False))


def test_local_text_refuses_partial_samples_and_another_split(texts):
    config = LocalTextDataLoader.Config(dataset_path=texts)
    with pytest.raises(ConfigError, match=rf"multiple of {CONTEXT} \(16\) .* got 40"):
        build(config, tokens=40)
    with pytest.raises(ConfigError, match="checkpoint's 2 ranks, got 3"):
        build(config, ranks=3).load_state_dict(build(config).state_dict())


@pytest.mark.parametrize(
    ("base", "method"),
    [
        (MonarchTrainer, "forward_backward_step"),
        (MonarchTrainer, "post_dataloading_process"),
    ],
)
def test_method_that_is_never_called_is_refused(base, method):
    with pytest.raises(ConfigError, match=rf"never calls Mine\.{method}: override"):
        monarch_trainer(type("Mine", (base,), {method: lambda self: None}), base.Config)


def test_section_that_is_never_read_is_refused():
    @dataclass(kw_only=True, slots=True)
    class Config(MonarchTrainer.Config):
        lr_scheduler: object = None

    with pytest.raises(ConfigError, match=r"never reads Mine\.Config\.lr_scheduler: set optim\.lr_scheduler"):
        type("Mine", (MonarchTrainer,), {"Config": Config})


def test_local_text_takes_the_name_infinite_also_in_a_subclass(texts):
    @dataclass(kw_only=True, slots=True)
    class Own(LocalTextDataLoader.Config):
        extra: int = 0

    for kind in (LocalTextDataLoader.Config, Own):
        config = kind(dataset_path=texts, infinite=False)
        assert len(list(itertools.islice(build(config), 1000))) < 1000
        assert replace(config, infinite=True).repeat and replace(config, repeat=True).infinite
        config.infinite = True
        assert config.repeat
    assert load("llama3_debug", "dataloader.infinite=false").dataloader.repeat is False
