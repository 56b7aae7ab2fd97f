# The layout of llama3_8b_diloco with a small model on a CPU: 4 replicas x 8 ranks.
defaults:
  - model: llama3_debug
  - replicas: 4x8
  - cluster: local
  - data: local_text
  - /common/debug
  - _self_

dump_folder: outputs/diloco_case_study
training:
  seq_len: 64  # 32 processes share a few cores
  local_batch_size: 1
fault_tolerance:
  semi_sync_method: diloco
  sync_steps: 20
  process_group_timeout_ms: 120000  # on shared cores, a collective can take tens of seconds
monarch:
  lighthouse:
    heartbeat_timeout_ms: 10000  # on shared cores, a heartbeat can be seconds late
