"""Move, back up and restore the data in volumes. See DESIGN.md."""
