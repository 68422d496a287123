"""Convert a compose file to the tree of a job file. See DESIGN.md."""
