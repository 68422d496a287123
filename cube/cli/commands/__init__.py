"""The CLI's commands, one module each. Helpers such as `node_drain` are next to their command."""
