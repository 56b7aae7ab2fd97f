"""Callbacks for every release of TorchTitan. Save this file in your working folder, and name those that you want:

monarch-titan train llama3_debug 'monarch.callbacks=[my_callbacks.Average,my_callbacks.Sample]'
"""

import torch
from torch.distributed.fsdp import FSDPModule

import monarch_titan as mt


class EarlyStop(mt.Callback):
    """Halves the learning rate when the validation loss stops falling, and later ends the run. It needs validation."""

    def __init__(self, patience=3):
        self.patience = patience
        self.best = float("inf")
        self.worse = 0

    def on_validation(self, loss):
        self.worse = 0 if loss < self.best else self.worse + 1
        self.best = min(self.best, loss)
        self.log(best=self.best)
        if self.worse == 1:
            self.set_lr_factor(self.lr_factor / 2)
        if self.worse >= self.patience:
            self.end_all()

    def state_dict(self):
        return {"best": self.best, "worse": self.worse}

    def load_state_dict(self, state):
        self.best = state["best"]
        self.worse = state["worse"]


class Average(mt.Callback):
    """A moving average of the weights, which ``monarch-titan export --ema`` exports.

    It is sharded like the weights, and needs 4 bytes per parameter on the GPU. In ``checkpointer.states``, it survives
    failures and a resume on other GPUs, unless checkpoints are off.
    """

    def __init__(self, decay=0.9):
        self.decay = decay
        self.updates = 0

    def on_setup(self):
        named = (pair for part in self.trainer.model_parts for pair in part.named_parameters())
        self.weights = {name.replace("_checkpoint_wrapped_module.", ""): each for name, each in named}
        self.average = {name: torch.zeros_like(each, dtype=torch.float32) for name, each in self.weights.items()}
        self.trainer.checkpointer.states["average"] = self.average

    @torch.no_grad()
    def on_outer_step(self, outer_step):  # with one fragment, all replicas have the same weights now
        self.updates += 1
        for name, weight in self.weights.items():
            self.average[name].lerp_(weight.float(), max(1 - self.decay, 1 / self.updates))

    def state_dict(self):
        return {"updates": self.updates}

    def load_state_dict(self, state):
        self.updates = state["updates"]


@torch.no_grad()
def logits_of(trainer, tokens):
    """Return the logits for the last 128 tokens, or for as many as the model was built for.

    The model needs its attention mask, and skips its head while it trains with a chunked loss. All ranks must call this
    together. It is for FSDP without tensor, context or pipeline parallelism.
    """
    (model,) = trainer.model_parts
    config = trainer.config
    length = min(128, getattr(config.training, "seq_len", None) or config.model.max_context_length)
    tokens = tokens[-length:]
    ids = torch.tensor(tokens + [0] * (length - len(tokens)), device=trainer.device)  # one length compiles once
    positions = torch.arange(length, device=trainer.device)
    skips_head = model._skip_lm_head
    model._skip_lm_head = False
    model.eval()
    if hasattr(model, "preprocess_inputs"):  # TorchTitan 0.4 and 0.5
        batch = {"input": ids, "labels": ids, "positions": positions}
        context = trainer.parallel_dims
        with context.activate_spmd():
            ids, _, more, _ = model.preprocess_inputs(
                batch, parallelism_context=context, parallelism=trainer.config.parallelism
            )
            logits = model(ids, **more)
    else:
        with trainer.train_context():
            logits = model(ids[None], positions[None], model.get_attention_masks(positions[None]))[0]
    model.train()
    model._skip_lm_head = skips_head
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.reshard()  # or the next forward pass would use these gathered weights again
    return logits[: len(tokens)].float()


class Sample(mt.Callback):
    """Prints a generated sample every 100 steps."""

    def __init__(self, prompt="Once upon a time", every=100, tokens=32):
        self.prompt = prompt
        self.every = every
        self.tokens = tokens

    def on_step(self):
        if self.trainer.step % self.every == 0:
            tokens = self.trainer.tokenizer.encode(self.prompt, add_bos=True, add_eos=False)
            for _ in range(self.tokens):
                tokens.append(logits_of(self.trainer, tokens)[-1].argmax().item())
            print(f"sample at step {self.trainer.step}: {self.trainer.tokenizer.decode(tokens)!r}")


class Evaluate(Average):
    """Logs the loss of the global model on a short text, and that of its moving average. It replaces ``Average``."""

    def __init__(self, text="The quick brown fox jumps over the lazy dog.", decay=0.9):
        super().__init__(decay)
        self.text = text

    @torch.no_grad()
    def on_outer_step(self, outer_step):
        super().on_outer_step(outer_step)
        self.log(loss_of_model=self.loss())
        trained = {name: weight.clone() for name, weight in self.weights.items()}
        self.use(self.average)
        self.log(loss_of_average=self.loss())
        self.use(trained)

    def use(self, values):
        for name, weight in self.weights.items():
            weight.copy_(values[name])

    def loss(self):
        tokens = self.trainer.tokenizer.encode(self.text, add_bos=True, add_eos=False)
        logits = logits_of(self.trainer, tokens[:-1])
        labels = torch.tensor(tokens[-len(logits) :], device=logits.device)
        return torch.nn.functional.cross_entropy(logits, labels).item()
