# DeepSeek-V3 671B in FP8, DiLoCo across 2 replicas of 128 GPUs.
defaults:
  - model: deepseek_v3_671b
  - replicas: 2x16x8
  - cluster: slurm
  - float8: "on"
  - float8_comm: "on"
  - data: c4
  - /common/full
  - /common/compiled
  - _self_

dump_folder: outputs/deepseek_v3_671b_float8
parallelism:
  # The tokens' all-to-all cannot overlap with computation, so it stays inside one host. Weights are gathered over the
  # network while other layers compute. TorchTitan's degree of 2 would gather four times as much.
  expert_parallel_degree: 8
activation_checkpoint:
  # Selective checkpointing would keep both all-to-alls of 58 expert layers: 167 GB per rank with this batch.
  mode: full
fault_tolerance:
  semi_sync_method: diloco
  sync_steps: 20
monarch:
  target_gpu: MI325X
