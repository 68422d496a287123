"""Helpers that several tests share: projects."""
