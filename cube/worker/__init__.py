"""Start this node's tasks, keep them running, and report their status. See DESIGN.md."""
