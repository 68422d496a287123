"""The CLI's commands, and the helper modules that they use."""
