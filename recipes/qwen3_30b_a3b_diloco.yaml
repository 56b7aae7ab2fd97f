# Qwen3 30B-A3B, a mixture of 128 experts, DiLoCo across 4 replicas of 8 GPUs.
defaults:
  - model: qwen3_30b_a3b
  - replicas: 4x8
  - cluster: slurm
  - float8: "off"
  - data: c4
  - /common/full
  - _self_

dump_folder: outputs/qwen3_30b_a3b_diloco
training:
  disable_cuda_graphs: true  # TorchTitan requires this with expert parallelism
parallelism:
  expert_parallel_degree: 8  # 16 of 128 experts per GPU; tokens stay inside the host
fault_tolerance:
  semi_sync_method: diloco
  sync_steps: 20
monarch:
  target_gpu: MI325X
