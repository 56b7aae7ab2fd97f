# DeepSeek-V3 debug model with emulated FP8 on a CPU: 2 replicas x 2 ranks.
defaults:
  - model: deepseek_v3_debug
  - replicas: 2x2
  - cluster: local
  - float8: emulated
  - float8_comm: "on"
  - data: local_text
  - /common/debug
  - _self_

dump_folder: outputs/deepseek_v3_debug_float8
parallelism:
  expert_parallel_degree: 2  # with 1, no token would leave its rank
fault_tolerance:
  semi_sync_method: diloco
  sync_steps: 20
