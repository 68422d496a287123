"""The immutable data types that all other layers share. See DESIGN.md."""
