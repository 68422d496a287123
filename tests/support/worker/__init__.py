"""Helpers that several tests share: worker."""
