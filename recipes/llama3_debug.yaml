# Llama 3 debug model on a CPU: 3 replicas x 2 ranks.
defaults:
  - model: llama3_debug
  - replicas: 3x2
  - cluster: local
  - data: local_text
  - /common/debug
  - _self_

dump_folder: outputs/llama3_debug
fault_tolerance:
  semi_sync_method: diloco
  sync_steps: 20
