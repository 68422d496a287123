"""Shared helpers for the tests of compose files."""
