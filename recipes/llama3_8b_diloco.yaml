# Llama 3.1 8B, DiLoCo across 4 replicas of 8 GPUs.
defaults:
  - model: llama3_8b
  - replicas: 4x8
  - cluster: slurm
  - float8: "off"
  - data: c4
  - /common/full
  - /common/compiled
  - _self_

dump_folder: outputs/llama3_8b_diloco
fault_tolerance:
  semi_sync_method: diloco
  sync_steps: 20
monarch:
  target_gpu: MI325X
