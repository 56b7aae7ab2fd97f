"""A rank's batches: the shards of the data, the position in each, and the data of a validation."""
