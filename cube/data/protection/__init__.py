"""Decide how a volume set is kept on a second host, and when it may fail over."""
