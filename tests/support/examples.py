"""Scales the number of generated examples per test by a factor set in tests/support/suites.py."""

import os

SCALE = float(os.environ.get("CUBE_TEST_EXAMPLES", "1"))
EXAMPLES_MIN = 10


def examples(count: int) -> int:
    """Return `count` scaled for the suite that is running.

    `count` is a number of examples or random seeds.
    """
    return max(min(count, EXAMPLES_MIN), round(count * SCALE))
