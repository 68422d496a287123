"""Shared helpers for the tests of sites."""
