"""Checkpoints in a bucket: its layout, its owner, and the uploads and downloads of the hosts."""
