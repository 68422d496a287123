"""Types and rules for volumes, backups, standbys, secrets and configs."""
