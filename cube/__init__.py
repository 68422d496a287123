"""Cube is a container orchestrator in which every host runs the same single program."""

__version__ = "0.2.0"

# scripts/build replaces this value with the commit date and adds the commit hash to the version.
BUILD = "development"
