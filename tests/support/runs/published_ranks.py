"""Fixtures that train small published models on ranks, without a controller."""

import pytest

from tests.support.published import save_model
from tests.support.runs.ranks import Ranks


@pytest.fixture(scope="module")
def ranks(warm_process):
    ranks = Ranks(module="")
    yield ranks
    ranks.close()


@pytest.fixture
def train(ranks, tmp_path):
    """Return a function that trains one of the published models, and returns its steps."""
    (tmp_path / "text.txt").write_text(" ".join(str(number**3) for number in range(2000)))

    def train(folder, model, *options, size=1):
        if not (source := tmp_path / model).exists():
            save_model(source, model)
        job = (f"torchtitan.model={source}", f"dataloader.dataset_path={tmp_path}/text.txt", "debug.seed=0")
        sizes = ("training.steps=4", "training.seq_len=64", "training.local_batch_size=2", "checkpoint.interval=2")
        return ranks.train(tmp_path / folder, "", size, *job, *sizes, *options)

    return train
