"""Helpers that extract and run the examples in README.md, docs/ and the command-line help."""
