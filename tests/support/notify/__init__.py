"""Shared helpers for the tests of notifications."""
