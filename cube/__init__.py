"""Cube is a container orchestrator that runs as a single program on every host."""

import os
import sys

__version__ = "0.7.0"

# The single-file build replaces this value with its platform, and adds a digest to the version.
BUILD = "development"

if sys.platform == "linux" and not hasattr(os, "pidfd_open"):
    from cube import newer_glibc

    newer_glibc.install()
