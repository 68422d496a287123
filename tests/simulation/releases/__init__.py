"""Sequences of ordinary deploys, as run by `scripts/campaigns/simulate --releases`.

- project: one release of the project, and its compose file
- steps: the sequence for a seed, and what each step must end in

These two import nothing from Cube or the simulator, so real engines can replay a sequence.
"""
