"""Shared helpers for the tests of the network."""
