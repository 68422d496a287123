"""Cube is a container orchestrator that runs as a single program on every host."""

__version__ = "0.7.0"

# The single-file build replaces this value with its platform, and adds a digest to the version.
BUILD = "development"
