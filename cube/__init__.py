"""Cube is a container orchestrator that runs as a single program on every host."""

__version__ = "0.3.0"

# scripts/build replaces this value with the commit date and adds the commit hash to the version.
BUILD = "development"
