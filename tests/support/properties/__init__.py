"""Helpers that several tests share: properties."""
