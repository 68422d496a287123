"""The `cube node` commands."""
