"""Protocols between the pure state machines and their environment. See DESIGN.md.

The docstrings are contracts, which tests/contract checks against each fake and real implementation.
"""
