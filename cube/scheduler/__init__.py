"""Decide which tasks to start and stop, and on which nodes. See DESIGN.md."""
