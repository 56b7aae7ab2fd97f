# Qwen3 debug model with 64 experts on a CPU: 2 replicas x 2 ranks.
defaults:
  - model: qwen3_moe_debug
  - replicas: 2x2
  - cluster: local
  - data: local_text
  - /common/debug
  - _self_

dump_folder: outputs/qwen3_moe_debug
fault_tolerance:
  semi_sync_method: diloco
  sync_steps: 20
  num_fragments: 4  # shrinks the buffer of an outer step from 1.3 to 0.3 GB per replica
