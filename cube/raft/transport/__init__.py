"""Carry Raft's messages between nodes."""
