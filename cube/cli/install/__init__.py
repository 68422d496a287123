"""The `cube agent install` command, which installs the agent as a system service."""
