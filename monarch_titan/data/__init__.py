"""Local text files as documents and packed samples."""
