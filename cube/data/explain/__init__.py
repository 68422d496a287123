"""Descriptions of backups, standbys and their failures, for users."""
