"""Protocols between the pure state machines and their environment.

The docstrings are contracts. The tests in tests/contract check every fake and real implementation
against them. See DESIGN.md.
"""
