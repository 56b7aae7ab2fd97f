"""The tokenizer of a Hugging Face folder, and the dataset ``local_text``, for every version of TorchTitan."""
