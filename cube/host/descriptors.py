"""How many files this process may open, and those of them that are not for strangers.

Sockets are files: without a reserve, connections that anybody can make take what disk, log, gossip and
drivers need next.
"""

from __future__ import annotations

import contextlib
import errno
import resource

# Kept for this node itself: its log and snapshots, calls to other nodes, engines, pipes of tasks that
# start. Of a small limit a quarter: an agent that rests has some fifteen files open.
RESERVE_MAX = 256
_LACK = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EAGAIN})


def raise_limit() -> int:
    """This process may open as many files as its hard limit lets it. The limit it had: what it starts
    should have that again, for some programs close every number up to it, and select() knows 1,024."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):  # a sandbox may refuse: then it stays as it was
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return soft


def is_lack(error: OSError) -> bool:
    """This process or host had no descriptor, memory or process left. It says nothing about what was
    asked for, and passes."""
    return error.errno in _LACK


def limit() -> int:
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def is_reserved(descriptor: int) -> bool:
    """A file that was just opened has this number, so only the reserve is left: the kernel always gives
    the lowest that is free."""
    allowed = limit()
    return descriptor >= allowed - min(RESERVE_MAX, allowed // 4)
