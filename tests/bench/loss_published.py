"""The loss of a short continuation of SmolLM2-135M on Python's language reference: ``make bench-loss-published``.

Real runs of the recipe ``smollm2_135m``, on the same tokens. Each takes about 5 minutes on two cores.
"""

from __future__ import annotations

import argparse
from pydoc_data.topics import topics

from tests.bench.common import Tables
from tests.bench.outlier_runs import final_loss, train, workplace, write

STEPS = 60
HELD_OUT = 24
"""Paragraphs of the validation."""

ORTHOGONALIZE = "fault_tolerance.outer_optimizer.orthogonalize=true"
VARIANTS = ("fault_tolerance.semi_sync_method=none", "fault_tolerance.semi_sync_method=diloco", ORTHOGONALIZE)


def paragraphs():
    """Return the distinct long paragraphs, in an order that mixes the topics."""
    found = {" ".join(each.split()) for text in topics.values() for each in text.split("\n\n") if len(each) > 300}
    return sorted(found, key=lambda each: each[::-1])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("variants", nargs="*", default=VARIANTS, help="overrides, separated by commas")
    tables = Tables(__spec__.name)
    texts = paragraphs()
    held_out = texts[:: len(texts) // HELD_OUT]
    trained = [each for each in texts if each not in held_out]
    with workplace(1) as (folder, _):
        options = (
            *(f"training.steps={STEPS}", "monarch.min_replicas=2", "checkpoint.load_only=true", "debug.seed=0"),
            f"dataloader.dataset_path={write(folder / 'texts.jsonl', trained)}",
            *("validator.enable=true", f"validator.freq={STEPS}", "validator.steps=-1"),
            *("monarch.shard_validation=true", "validator.dataloader.dataset=local_text"),
            f"validator.dataloader.dataset_path={write(folder / 'held_out.jsonl', held_out)}",
        )
        tables.begin("", "validation loss")
        for index, variant in enumerate(parser.parse_args().variants):
            run = train(folder / str(index), *options, *variant.split(","), config="smollm2_135m")
            assert run.finish() == 0, run.terminal()
            tables.row(variant, f"{final_loss(run, STEPS):.4f}")


if __name__ == "__main__":
    main()
