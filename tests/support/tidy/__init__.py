"""Helpers that several tests share: tidy."""
