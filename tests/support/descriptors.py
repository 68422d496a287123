"""A helper that makes this process temporarily run out of file descriptors."""

import contextlib
import os
import resource
from collections.abc import Iterator

STANDARD_STREAMS = 3


@contextlib.contextmanager
def no_descriptors(left: int = 0) -> Iterator[None]:
    """Limit the number of additional files that this process can open within the block.

    `left` is the number of file descriptors that remain available.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # Another thread or the garbage collector may close a descriptor at any time. Only the standard
    # streams are certain to stay open.
    limit = _limit_that_leaves(left) if left else STANDARD_STREAMS
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def _limit_that_leaves(left: int) -> int:
    """Return the limit below which exactly `left` descriptors are free."""
    # The kernel allocates the lowest free descriptor first.
    lowest = [os.open(os.devnull, os.O_RDONLY) for _ in range(left + 1)]
    for descriptor in lowest:
        os.close(descriptor)
    return lowest[-1]
