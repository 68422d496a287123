"""Shared helpers for the tests of the dashboard."""
