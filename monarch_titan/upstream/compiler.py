"""The caches of torch.compile and Triton, and the moments at which they compile."""

from __future__ import annotations

import functools
import importlib
import os
import sys
from collections.abc import Callable
from typing import Any

_listeners: list[Callable[[], None]] = []


def place_compile_caches(environment: dict[str, str], folder: str) -> None:
    """Put the caches of torch.compile and Triton into a folder, unless the user has chosen others.

    Torch writes its own default into the environment, from where a cluster's jobs inherit it.
    """
    name = "TORCHINDUCTOR_CACHE_DIR"
    if os.path.basename(environment.get(name, "torchinductor_")).startswith("torchinductor_"):
        environment[name] = os.path.join(folder, "inductor")
    environment.setdefault("TRITON_CACHE_DIR", os.path.join(folder, "triton"))
    environment.setdefault("TRITON_CACHE_AUTOTUNING", "1")


def key_compile_caches_by(variable: str) -> None:
    """Keep new processes from loading kernels that were compiled with another value of one of Triton's variables.

    The caches of torch 2.13 and 2.16 hold Triton's machine code, but their keys lack Triton's variables.
    """
    if variable in os.environ:
        name = "TORCH_COMPILE_CACHE_KEY_TAG"
        users_tag = os.environ.get(name, "").partition(f"+{variable}=")[0]
        os.environ[name] = f"{users_tag}+{variable}={os.environ[variable]}"


def on_compilation(listener: Callable[[], None]) -> None:
    """Call ``listener``, on any thread, when torch or Triton begins to compile, to tune or to capture a CUDA graph.

    It replaces an earlier one. Call this before each step, because ``torch.compiler.reset`` removes torch's callbacks.
    """
    from torch._dynamo.callback import callback_handler

    _listeners[:] = [listener]
    if _notify not in callback_handler.start_callbacks:
        callback_handler.register_start_callback(_notify)
    _watch_captures()
    if "triton" in sys.modules:
        _watch_triton()


def _notify(*_: object) -> None:
    for listener in _listeners:
        listener()


@functools.cache
def _watch_captures() -> None:
    """Torch 2.13 has no such hook, but there replicas have no graphs."""
    import torch

    if register := getattr(torch.cuda.graphs, "register_graph_capture_start_hook", None):
        register(_notify)


@functools.cache
def _watch_triton() -> None:
    """Wrap two methods. Triton's own hook misses tuning, and fails for a constant that JSON cannot hold."""

    def notifying(method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def wrapper(*arguments: Any, **keywords: Any) -> Any:
            _notify()
            return method(*arguments, **keywords)

        return wrapper

    source = importlib.import_module("triton.compiler").ASTSource
    source.make_ir = notifying(source.make_ir)
    tuner = importlib.import_module("triton.runtime.autotuner").Autotuner
    tuner._bench = notifying(tuner._bench)
