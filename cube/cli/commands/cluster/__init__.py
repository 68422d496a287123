"""The `cube cluster` and `cube raft` commands."""
