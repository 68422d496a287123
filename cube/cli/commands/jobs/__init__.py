"""The commands that deploy, change and remove jobs."""
