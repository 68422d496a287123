"""Standbys and backups that use PostgreSQL's own replication. See DESIGN.md."""
