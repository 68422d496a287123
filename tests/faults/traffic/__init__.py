"""Tests and tools for sites, ports and names on several hosts."""
