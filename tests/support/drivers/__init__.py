"""Helpers that several tests share: drivers."""
