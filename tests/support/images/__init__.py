"""Shared helpers for the tests of images."""
