"""Helpers that several tests share: sites."""
