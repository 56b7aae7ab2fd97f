# @package _global_
# Settings for two CPU cores, without downloads.
hf_assets_path: byte_tokenizer
training:
  steps: 60  # three outer steps, so that a failed replica can return before the end
  seq_len: 128
  local_batch_size: 2
  disable_cuda_graphs: true  # CPUs have no CUDA graphs, and expert parallelism requires them to be off
monarch:
  too_few_gpus: cpu
comm:
  trace_buf_size: 0  # no flight recorder: each of the many processes would keep a buffer
