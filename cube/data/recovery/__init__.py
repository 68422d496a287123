"""Decide how data is backed up, and what a restore brings back."""
