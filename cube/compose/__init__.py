"""Convert a compose file to the same data structure as a parsed job file. See DESIGN.md."""
