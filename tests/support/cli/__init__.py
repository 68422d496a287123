"""Shared helpers for the tests of the command line."""
