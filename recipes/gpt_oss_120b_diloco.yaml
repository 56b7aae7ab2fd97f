# gpt-oss 120B, DiLoCo across 4 replicas of 32 GPUs.
defaults:
  - model: gpt_oss_120b
  - replicas: 4x4x8
  - cluster: slurm
  - float8: "off"
  - data: c4
  - /common/full
  - _self_

dump_folder: outputs/gpt_oss_120b_diloco
training:
  disable_cuda_graphs: true  # TorchTitan requires this with expert parallelism
parallelism:
  expert_parallel_degree: 8  # 16 of 128 experts per GPU; tokens stay inside the host
fault_tolerance:
  semi_sync_method: diloco
  sync_steps: 20
monarch:
  target_gpu: MI325X
