"""Shared helpers for the tests of the cluster's membership."""
