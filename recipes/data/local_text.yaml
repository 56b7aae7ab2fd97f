# @package _global_
# Your files in dataloader.dataset_path. Without it, a debug model reads Python's standard library.
dataloader:
  dataset: local_text
