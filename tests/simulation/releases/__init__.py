"""Sequences of ordinary deploys, as run by `scripts/campaigns/simulate --releases`.

- project: one release of the project, and its compose file
- steps: the sequence for a seed, and what each step must end in
- programs: the project's programs in simulated containers, and its visitors
- rules: the rules of a release, checked against those and the command line's output
- judge: the run for one sequence
- stories: short sequences that once went wrong

The first two import nothing from Cube or the simulator, so real engines can replay a sequence.
"""
