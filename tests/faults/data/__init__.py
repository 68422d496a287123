"""Tests and tools that check the data in volumes while hosts fail."""
