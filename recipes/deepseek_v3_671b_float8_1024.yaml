# DeepSeek-V3 671B in FP8 on 1,024 GPUs, DiLoCo across 8 replicas of 128.
defaults:
  - deepseek_v3_671b_float8
  - override replicas: 8x16x8
  - _self_

dump_folder: outputs/deepseek_v3_671b_float8_1024
