"""Models of Hugging Face: reading them, and exporting for transformers."""
