"""Shared helpers for the tests of whole projects."""
