"""TorchTitan's entry point without torchao, which Llama does not use, and which Triton 3.9 cannot import."""

import runpy
import sys

sys.modules["torchao"] = None
runpy.run_module("torchtitan.train", run_name="__main__", alter_sys=True)
