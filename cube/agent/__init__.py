"""The composition root, where concrete adapters are wired to abstract ports. See DESIGN.md."""
