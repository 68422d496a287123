"""Serve the output of a single task, or of all tasks of a job as one stream."""
