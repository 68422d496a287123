"""Helpers that several tests share: volumes."""
