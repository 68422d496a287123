"""The cluster's CA, TLS between nodes and gossip encryption. See DESIGN.md."""
