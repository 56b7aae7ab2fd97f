# @package _global_
# Your files in dataloader.dataset_path. Default: the sources of Python's standard library.
dataloader:
  dataset: local_text
