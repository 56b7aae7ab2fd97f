"""Saves a checkpoint's weights without the layers from 16 on, as a folder for ``checkpoint.initial_load_path``.

It needs the memory for the weights and the optimizer's state. To tie a model to its embedding, also set
``part["lm_head.weight"] = part["tok_embeddings.weight"]``.
"""

import re

import torch
from torch.distributed import checkpoint
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

dcp_to_torch_save("outputs/replica_0/checkpoint/step-1000", "whole.pt")
part = {}
for name, value in torch.load("whole.pt", weights_only=False).items():
    layer = re.match(r"layers\.(\d+)", name)
    if isinstance(value, torch.Tensor) and not (layer and int(layer[1]) >= 16):
        part[name] = value
checkpoint.save(part, checkpoint_id="part")
