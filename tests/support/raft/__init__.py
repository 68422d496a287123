"""Helpers that several tests share: raft."""
