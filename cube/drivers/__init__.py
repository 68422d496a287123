"""The drivers, which run tasks as containers or as processes. See DESIGN.md."""
