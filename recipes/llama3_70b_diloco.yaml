# Llama 3.1 70B, DiLoCo across 4 replicas of 16 GPUs.
defaults:
  - model: llama3_70b
  - replicas: 4x2x8
  - cluster: slurm
  - float8: "off"
  - data: c4
  - /common/full
  - _self_

dump_folder: outputs/llama3_70b_diloco
fault_tolerance:
  semi_sync_method: diloco
  sync_steps: 20
monarch:
  target_gpu: MI325X
