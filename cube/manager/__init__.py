"""The leader's loops, and the dry runs that predict their decisions. See DESIGN.md."""
