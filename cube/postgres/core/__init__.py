"""Pure logic and shell scripts for PostgreSQL's standbys, WAL archive and recovery."""
