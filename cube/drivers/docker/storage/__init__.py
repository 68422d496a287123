"""Manage the volumes and mounted files of containers, and copy files in and out."""
