"""Programs with which a contributor rewrites generated files or tries newer dependencies."""
