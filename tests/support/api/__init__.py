"""Shared helpers for the tests of the HTTP API."""
