"""Shared helpers for the property tests."""
