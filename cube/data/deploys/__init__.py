"""Decide what a deploy or a removal would do to existing data."""
