"""Helpers that several tests share: images."""
