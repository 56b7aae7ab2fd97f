# DeepSeek-V3 671B with experts, linear layers and communication in FP8, DiLoCo across replicas of 128 or 256 GPUs.
defaults:
  - model: deepseek_v3_671b
  - replicas: 2x16x8
  - cluster: slurm
  - float8: "on"
  - float8_comm: "on"
  - data: c4
  - /common/full
  - _self_

dump_folder: outputs/deepseek_v3_671b_float8
parallelism:
  # One host: the tokens' all-to-all, which nothing hides, stays inside it. Gathering weights goes over the network, but
  # while other layers compute. TorchTitan's own 2 would gather four times as much.
  expert_parallel_degree: 8
activation_checkpoint:
  # Selective keeps both all-to-alls of all 58 expert layers for the backward pass: 167 GB a rank with this batch.
  mode: full
fault_tolerance:
  semi_sync_method: diloco
  sync_steps: 20
monarch:
  target_gpu: MI325X
