"""Freeze, copy and back up the data in volumes, using Docker and restic."""
