# Continue SmolLM2-135M on your text: 2 replicas on a laptop.
# Options that are not set here get values that suit the model.
defaults:
  - model: smollm2_135m
  - replicas: 2x1
  - cluster: local
  - _self_

dump_folder: outputs/smollm2_135m
training:
  steps: 100
  seq_len: 128
  local_batch_size: 1
fault_tolerance:
  sync_steps: 20
monarch:
  too_few_gpus: cpu
  min_replicas: 1  # one replica continues while the other restarts
  recovery:
    copy_interval: 0  # a laptop has no room for in-memory checkpoints
