"""The parts of `scripts/bench everyday`."""
