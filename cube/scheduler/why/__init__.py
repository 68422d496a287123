"""Explain why a task is not running, for `cube why`."""
