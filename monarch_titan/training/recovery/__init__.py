"""The recovery of a restarted replica, and the in-memory checkpoints and other state that it loads."""
