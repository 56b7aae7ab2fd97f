"""List this host's GPUs without testing them. Run as a module, this prints the same JSON as ``devices``."""

from __future__ import annotations

import json

import torch

from monarch_titan import upstream


def gpu_names() -> list[str]:
    """Return the name of each GPU that torch finds."""
    if (kind := upstream.accelerator()) is None:
        return []
    module = torch.get_device_module(kind)
    return [module.get_device_name(index) for index in range(module.device_count())]


if __name__ == "__main__":
    print(json.dumps({"devices": gpu_names(), "wrong": []}), flush=True)
