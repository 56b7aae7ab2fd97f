# DeepSeek-V3 671B in FP8 on 1,024 GPUs, synchronous across 8 replicas of 128.
defaults:
  - deepseek_v3_671b_float8_1024
  - _self_

dump_folder: outputs/deepseek_v3_671b_float8_1024_sync
fault_tolerance:
  semi_sync_method: none
