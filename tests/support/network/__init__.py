"""Helpers that several tests share: network."""
