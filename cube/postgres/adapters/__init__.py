"""Control PostgreSQL servers by running their own programs in their tasks."""
