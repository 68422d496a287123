"""The records of volumes, backups, standbys, secrets and configs."""
