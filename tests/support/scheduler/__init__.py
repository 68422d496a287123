"""Helpers that several tests share: scheduler."""
