"""Requests to other nodes, the gossip socket, and backup files of the state."""
