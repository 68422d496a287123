"""Pure logic and shell scripts for moves, backups and standbys."""
