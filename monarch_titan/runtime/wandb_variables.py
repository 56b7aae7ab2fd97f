"""The variables with which a W&B run begins within another. They hold only for the first start of the job's run."""

FORK_FROM = "WANDB_FORK_FROM"
RESUME_FROM = "WANDB_RESUME_FROM"
ORIGINS = (FORK_FROM, RESUME_FROM)
