"""Helpers that several tests share: dashboard."""
