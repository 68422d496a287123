"""Helpers that several tests share: compose."""
