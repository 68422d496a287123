"""A process that has no descriptor left, for a moment."""

from __future__ import annotations

import contextlib
import os
import resource
from collections.abc import Iterator


@contextlib.contextmanager
def no_descriptors(left: int = 0) -> Iterator[None]:
    """This process can open `left` files and no more."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.ExitStack() as held:
        lowest = [os.open(os.devnull, os.O_RDONLY) for _ in range(left + 1)]
        for descriptor in lowest:
            held.callback(os.close, descriptor)
        limit = lowest[-1]
        held.pop_all().close()
        # What is free below the limit is what was just closed: the kernel gives the lowest first.
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
        try:
            yield
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
