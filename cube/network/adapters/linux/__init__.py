"""Apply a node's network plan with ip, WireGuard and nftables. See DESIGN.md."""
