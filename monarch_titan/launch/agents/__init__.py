"""The controller's jobs, and its connections to their host agents."""
