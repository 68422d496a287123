"""Shared helpers for the tests of Raft."""
