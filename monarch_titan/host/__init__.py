"""The programs of a host that are no actors: its agent, its fork server, and their checks."""
