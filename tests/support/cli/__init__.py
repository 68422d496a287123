"""Helpers that several tests share: cli."""
