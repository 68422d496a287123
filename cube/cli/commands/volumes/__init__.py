"""The `cube volume` commands."""
