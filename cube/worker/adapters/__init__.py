"""Run health checks, check the host's ports, and store the output of failed tasks."""
