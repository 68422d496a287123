"""The commands that inspect and access tasks, such as `cube ps` and `cube exec`."""
