"""The dtype of each tensor of a saved model.

Parameters get the export's dtype, except those that ``transformers`` keeps in float32. Buffers are never rounded: in
bfloat16, routing biases that are close to each other become equal, and tokens go to other experts.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torchtitan.components.checkpointer.utils import canonical_fqn

from monarch_titan.installation.stock import users_methods
from monarch_titan.runtime.assignments import replaced

ROUTING_BIAS = r"\.expert_bias_E$"
"""The pattern of the routers' bias buffer, which keeps float32 even if the model cannot be built to list buffers."""

ALWAYS_FLOAT32 = {"DeepSeekV3Model": [r"\.router\.gate\.weight$"]}
"""TorchTitan's class -> its names for ``_keep_in_fp32_modules_strict`` of ``transformers``."""

NEVER_FLOAT16 = {"GptOssModel": [r"norm\.weight$"]}
"""The same for ``_keep_in_fp32_modules``."""


class ExportPrecision:
    """Casts the tensors of a model, by their names in its checkpoints.

    Args:
        model_parts: the model or its pipeline stages, on any device.
    """

    def __init__(self, dtype: torch.dtype, model_parts: Iterable[torch.nn.Module]) -> None:
        self._dtype = dtype
        self._buffers: set[str] = set()
        self._in_float32 = {ROUTING_BIAS}
        for model in model_parts:
            buffers = model.named_buffers(remove_duplicate=False)
            self._buffers.update(canonical_fqn(name) for name, _ in buffers)
            self._in_float32 |= _patterns(model, ALWAYS_FLOAT32, "_keep_in_fp32_modules_strict")
            if dtype == torch.float16:
                self._in_float32 |= _patterns(model, NEVER_FLOAT16, "_keep_in_fp32_modules")

    def is_exempt(self, name: str) -> bool:
        """Return whether the export's dtype does not apply to a tensor."""
        return name in self._buffers or any(re.search(pattern, name) for pattern in self._in_float32)

    def cast(self, name: str, tensor: torch.Tensor) -> torch.Tensor:
        """Return a tensor as it is saved."""
        if name in self._buffers or not tensor.is_floating_point():
            return tensor
        return tensor.to(torch.float32 if self.is_exempt(name) else self._dtype)


def _patterns(model: torch.nn.Module, by_class: dict[str, list[str]], attribute: str) -> set[str]:
    """Return the name patterns that ``by_class`` lists for the model, and those in its modules' ``attribute``.

    Modules have that attribute with the transformers backend.
    """
    listed = {pattern for kind in type(model).__mro__ for pattern in by_class.get(kind.__name__, ())}
    return listed | {
        name.replace("*", ".*") for each in model.modules() for name in getattr(each, attribute, None) or ()
    }


def keep_precision(checkpointer: Any) -> None:
    """Apply ``ExportPrecision`` to the final model that TorchTitan's checkpointer writes, which casts every float.

    A user's ``_save_last_step`` stays as it is, because it may save other values than the model's.
    """
    is_dcp = hasattr(checkpointer, "_save_last_step") and hasattr(checkpointer, "dcp_save")
    if is_dcp and "_save_last_step" not in users_methods(type(checkpointer)):
        checkpointer._save_last_step = functools.partial(_save_last_step, checkpointer, checkpointer._save_last_step)


def _save_last_step(checkpointer: Any, save: Callable[[int], None], curr_step: int) -> None:
    if not checkpointer.last_save_model_only or checkpointer.export_dtype == torch.float32:
        save(curr_step)
        return
    model = checkpointer.states["model"]
    precision = ExportPrecision(checkpointer.export_dtype, getattr(model, "model", ()))
    exempt = {
        name: precision.cast(name, each) for name, each in model.state_dict().items() if precision.is_exempt(name)
    }
    write = checkpointer.dcp_save
    with replaced(checkpointer, dcp_save=lambda state, **options: write(state | exempt, **options)):
        save(curr_step)
