"""The worker's pure state machine, which turns inputs into instructions for the drivers."""
