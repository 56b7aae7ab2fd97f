"""Readers of the file formats. Each yields a file as blocks of documents."""
