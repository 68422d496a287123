"""Helpers that several tests share: trust."""
