"""Helpers that several tests share: cluster."""
