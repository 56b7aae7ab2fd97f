"""Local text and token files: which of them are read, their manifest, their documents, and packed mixtures of them."""
