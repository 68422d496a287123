"""Helpers that several tests share: notify."""
