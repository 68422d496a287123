"""The cluster state machine: (state, entry) → (new state, outcome, events).

It is pure and deterministic, and handles every entry without raising. See DESIGN.md.
"""
