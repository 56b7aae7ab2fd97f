"""What all parts of a trainer rank share: its step, data position, table of state and process groups."""
