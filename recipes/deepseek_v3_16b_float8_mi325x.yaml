# DeepSeek 16B in FP8 with a batch that fills an MI325X, DiLoCo across 4 replicas of 8 GPUs.
defaults:
  - deepseek_v3_16b_float8
  - _self_

dump_folder: outputs/deepseek_v3_16b_float8_mi325x
training:
  local_batch_size: 8  # of 4,096 tokens: 1M tokens per step on 32 GPUs
activation_checkpoint:
  mode: none  # the activations fit, so nothing is computed twice
fault_tolerance:
  outer_state: gpu  # it fits, but with less room than auto asks for. With a larger batch or a smaller GPU, use auto
optimizer:
  param_groups:
    "0":
      optimizer_kwargs:
        lr: 1.1e-4  # half of TorchTitan's, as DiLoCo's scaling laws suggest for 4 replicas (arXiv 2503.09799)
