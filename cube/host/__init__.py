"""Access to this host's disk, clocks and service manager. See DESIGN.md."""
