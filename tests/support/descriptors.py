"""A helper that makes this process temporarily run out of file descriptors."""

from __future__ import annotations

import contextlib
import os
import resource
from collections.abc import Iterator


@contextlib.contextmanager
def no_descriptors(left: int = 0) -> Iterator[None]:
    """Allow this process to open only `left` more files within the block."""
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
