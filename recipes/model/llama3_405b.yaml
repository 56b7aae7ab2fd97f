# @package _global_
# Llama 3.1 405B, with the options of TorchTitan's llama3_405b.
#
# That function converts the model to FP8 when it is called, which needs torchao and a GPU. This file therefore uses
# the 70B function with the 405B model, and leaves FP8 to the group float8.
torchtitan:
  module: llama3
  config: llama3_70b
  flavor: 405B
hf_assets_path: ./assets/hf/Llama-3.1-405B
optimizer:
  param_groups:
    "0":
      optimizer_kwargs:
        lr: 8e-5
lr_scheduler:
  warmup_steps: 600
training:
  steps: 3000
  local_batch_size: 2
compile:
  enable: true  # TorchTitan also sets enable_async_tensor_parallel, which is untested with replicas
