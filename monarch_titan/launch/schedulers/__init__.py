"""One module per scheduler. Each starts the host agent on the hosts of a job."""
