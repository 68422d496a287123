"""A pure implementation of the SWIM protocol, which detects failed nodes. See DESIGN.md."""
