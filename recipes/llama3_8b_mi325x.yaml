# Llama 3.1 8B with a batch that fills an MI325X, DiLoCo across 4 replicas of 8 GPUs.
defaults:
  - llama3_8b_diloco
  - _self_

dump_folder: outputs/llama3_8b_mi325x
training:
  local_batch_size: 4  # of 8,192 tokens: 1M tokens per step on 32 GPUs
activation_checkpoint:
  mode: none  # the activations fit, so nothing is computed twice
optimizer:
  param_groups:
    "0":
      optimizer_kwargs:
        lr: 1.5e-4  # half of TorchTitan's, as DiLoCo's scaling laws suggest for 4 replicas (arXiv 2503.09799)
