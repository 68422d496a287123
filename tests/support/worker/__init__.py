"""Shared helpers for the tests of the worker."""
