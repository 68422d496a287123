"""Helpers that several tests share: simulation."""
