"""Handling of local files that define a job or are uploaded with one."""
