"""What a callback's ``on_step`` costs one rank of Llama 8B on 8 GPUs in each step: ``make bench-weight-edits``.

The search for edits takes turns with the rank's AdamW update, which is also bound by memory. That is a CPU's here.
"""

import time

import torch

from monarch_titan.rank.weight_edits import WeightEdits
from tests.bench.common import Tables, spread

RANKS = 8
TURNS = 5
LAYER = [(4096,), (4096,), (4096, 4096), (1024, 4096), (1024, 4096), (4096, 4096), *[(14336, 4096)] * 2, (4096, 14336)]
SHAPES = [(128256, 4096), *LAYER * 32, (4096,), (128256, 4096)]


def seconds(call):
    began = time.perf_counter()
    call()
    return time.perf_counter() - began


def main():
    shards = [torch.nn.Parameter(torch.full((rows // RANKS, *rest), 0.5)) for rows, *rest in SHAPES]
    for shard in shards:
        shard.grad = shard.detach()  # so that it fits into 16 GiB
    optimizer = torch.optim.AdamW(shards, fused=True)
    optimizer.step()
    edits = WeightEdits([(str(number), shard) for number, shard in enumerate(shards)])

    def search():
        with edits.watching():
            pass

    pairs = [(seconds(search), seconds(optimizer.step)) for _ in range(TURNS)]
    tables = Tables(__spec__.name)
    tables.begin("tensors", "GB of weights", "MB of sums", "search, s", "search / AdamW's update")
    sizes = round(sum(each.nbytes for each in shards) / 1e9, 2), round(edits._segment_sums().nbytes / 1e6, 2)
    tables.row(len(shards), *sizes, spread([own for own, _ in pairs], 2), spread([a / b for a, b in pairs], 2))


if __name__ == "__main__":
    main()
