"""All code for checkpoints, except what a rank does to write and load one, which is in ``training.checkpoints``.

Each folder is a layer of its own, because ranks need the files and a resume needs the whole configuration:

    resume    checks a configuration against its checkpoint
    saved     chooses the checkpoint
    bucket    uploads and downloads
    folder    the files on disk
"""
