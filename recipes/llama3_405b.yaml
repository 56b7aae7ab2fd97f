# Llama 3.1 405B with FP8 linear layers, DiLoCo across 2 replicas of 128 GPUs.
defaults:
  - model: llama3_405b
  - replicas: 2x16x8
  - cluster: slurm
  - float8: dense
  - data: c4
  - /common/full
  - _self_

dump_folder: outputs/llama3_405b
fault_tolerance:
  semi_sync_method: diloco
  sync_steps: 20
monarch:
  target_gpu: MI325X
