"""The parts of `scripts/bench versus`."""
