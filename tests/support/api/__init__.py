"""Helpers that several tests share: api."""
