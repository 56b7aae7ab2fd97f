"""FP8 communication: the wire format, its operations and the collectives built on them."""
