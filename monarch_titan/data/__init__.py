"""Local text and token files as documents, and mixtures of them as packed samples."""
