# DeepSeek 16B in FP8, DiLoCo across 4 replicas of 8 GPUs.
defaults:
  - model: deepseek_v3_16b
  - replicas: 4x8
  - cluster: slurm
  - float8: "on"
  - float8_comm: "on"
  - data: c4
  - /common/full
  - /common/compiled
  - _self_

dump_folder: outputs/deepseek_v3_16b_float8
fault_tolerance:
  semi_sync_method: diloco
  sync_steps: 20
monarch:
  target_gpu: MI325X
