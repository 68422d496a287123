"""Manage this process's file descriptor limit and keep a reserve for internal use.

Sockets use descriptors too. Without a reserve, unauthenticated connections could exhaust the
descriptors that storage, logging, gossip and the drivers need.
"""

import contextlib
import errno
import resource

# Descriptors reserved for the node's log, snapshots, calls to other nodes and engines, and the
# pipes of tasks that are starting. If the limit is low, a quarter of it is reserved instead. An
# idle agent uses about fifteen descriptors.
RESERVE_MAX = 256
_EXHAUSTION_ERRNOS = frozenset(
    {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EAGAIN}
)


def raise_limit() -> int:
    """Raise the soft limit on open files to the hard limit, and return the old soft limit.

    Child processes should get the old limit back. Some programs close every descriptor up to the
    limit, and select() supports only 1,024 descriptors.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):  # a sandbox may forbid raising the limit
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return soft


def is_resource_exhaustion(error: OSError) -> bool:
    """Return True for a transient error caused by running out of descriptors, memory or pids."""
    return error.errno in _EXHAUSTION_ERRNOS


def limit() -> int:
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def is_reserved(descriptor: int) -> bool:
    """Return True if a newly opened descriptor is in the range reserved for internal use.

    The kernel always assigns the lowest free number, so True means that all unreserved descriptors
    are in use.
    """
    allowed = limit()
    return descriptor >= allowed - min(RESERVE_MAX, allowed // 4)
