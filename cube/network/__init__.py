"""Connect tasks across hosts, with service addresses, ports and DNS names. See DESIGN.md."""
