"""Build Cube as a single executable for Linux hosts. See DESIGN.md."""
