"""The functions that apply each command to the state, grouped by subject."""
