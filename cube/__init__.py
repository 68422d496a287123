"""Cube is a container orchestrator that runs as one identical process on every host."""

__version__ = "0.2.0"

# scripts/build replaces this with the commit date, and adds the commit hash to the version.
BUILD = "development"
