"""Route handlers that inspect tasks, run commands in them and forward their ports."""
