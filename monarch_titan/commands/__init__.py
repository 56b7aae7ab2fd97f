"""The commands that ``cli.py`` dispatches to, and their argument parsing."""
