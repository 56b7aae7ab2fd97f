# @package _global_
# SmolLM2 with 135 million parameters, with its published weights and tokenizer.
torchtitan:
  model: HuggingFaceTB/SmolLM2-135M
