"""Shared helpers for the tests of volumes."""
