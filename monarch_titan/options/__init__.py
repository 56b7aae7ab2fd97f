"""This package's options, and the overlay that applies a user's values to them."""
