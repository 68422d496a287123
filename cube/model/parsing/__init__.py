"""Parse and validate TOML, JSON, addresses, signals and patterns."""
