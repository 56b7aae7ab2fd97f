"""The command line: ``main.py`` lists the commands, and the other modules carry them out."""
