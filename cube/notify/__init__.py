"""Notify operators when a problem begins and when it ends. See DESIGN.md."""
