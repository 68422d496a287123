"""A helper that makes this process temporarily run out of file descriptors."""

from __future__ import annotations

import contextlib
import os
import resource
from collections.abc import Iterator


@contextlib.contextmanager
def no_descriptors(left: int = 0) -> Iterator[None]:
    """Limit the number of additional files that this process can open within the block.

    `left` is the number of file descriptors that remain available.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.ExitStack() as held:
        lowest = [os.open(os.devnull, os.O_RDONLY) for _ in range(left + 1)]
        for descriptor in lowest:
            held.callback(os.close, descriptor)
        limit = lowest[-1]
        held.pop_all().close()
        # The kernel allocates the lowest free descriptor first, so the only free descriptors below
        # the limit are the ones just closed.
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
        try:
            yield
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
