"""Shared helpers for the tests of the project's conventions."""
