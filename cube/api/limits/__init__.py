"""Limits that keep one caller from using up a node's connections or time."""
