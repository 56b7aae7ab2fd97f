# @package _global_
# English web text, streamed from the internet during training.
dataloader:
  dataset: c4
