"""Reword messages from the replicated state for display.

`apply` writes rejection messages and the messages of tasks, runs and deployments. These are part of
the state, so agents of different releases must write identical bytes. The stored text therefore
never changes.
"""

from __future__ import annotations

import functools
import re

from cube.model.phrases import ROLLED_BACK_TO

_CACHE_SIZE = 4096  # cache size; a cluster tends to produce the same few messages repeatedly

# Each pattern matches a whole message, and user-supplied text is never rewritten.
_REWORDED = (
    (r"(.*; )?version (\d+) is back", rf"\1{ROLLED_BACK_TO}\2"),
    (r"paused by hand", "paused manually"),
    (r"failed by hand", "failed manually"),
    (r"superseded by version (\d+)", r"replaced by v\1"),
    (r"rollback of version (\d+)", r"rollback of v\1"),
    (
        r"looks down, and so do too many others at once: its tasks are not replaced",
        "not responding, like too many other nodes; its tasks are not replaced",
    ),
    (r"it was down, and its tasks run", "it was down, but its tasks are still running"),
    (
        r"its node is back; another task had replaced it meanwhile",
        "its node is back, but another task has replaced it",
    ),
    (r"(\S+) has ended: it is not restarted", r"\1 has finished and cannot be restarted"),
    (r"(\S+) is being stopped: it is not restarted", r"\1 is stopping and cannot be restarted"),
    (r"the deployment of (\S+) version (\d+) is (\S+), it is over", r"\1.v\2 is already over (\3)"),
    (
        r"the deployment of (\S+) version (\d+) has no canaries to promote",
        r"\1.v\2 has no canaries",
    ),
    (
        r"job (\S+) has one version only, nothing to go back to",
        r"job \1 has only one version; there is nothing to roll back to",
    ),
    (
        r"job (\S+) has no version (\d+) any more; it has (.*)",
        r"job \1 no longer has v\2; it has \3",
    ),
    (r"version (\d+) of (\S+) uses (.*), which is gone", r"\2 v\1 uses \3, which has been removed"),
    (r"job (\S+) exists already, at version (\d+)", r"job \1 already exists, at version \2"),
    (
        r"job (\S+) is of type (\w+); delete it before it becomes a (\w+)",
        r"job \1 cannot change its type from \2 to \3; remove the job first: cube rm \1",
    ),
    (r"(\S+) runs by schedule; trigger a run instead", r"\1 is a cron job; start a run instead"),
    (
        r"run (\d+) has not ended, and overlap is forbid",
        r"run \1 is still active, and overlap is forbid",
    ),
    (r"nobody led when (it was|they were) due", r"there was no leader when \1 due"),
    (r"a younger run replaced it", "replaced by a newer run"),
    (r"began (\S+) after it was due", r"started \1 late"),
    (
        r"this node was removed from the cluster; give it an empty data directory to join anew",
        "this node was removed from the cluster; to join again, it needs an empty data directory",
    ),
    (r"this cluster has its CA already", "this cluster already has a CA"),
    (r"this cluster has another gossip key already", "this cluster already has another gossip key"),
    (
        r"this idempotency key was used with another request",
        "idempotency key already used for another request",
    ),
    (r"the cluster's CA is being replaced already", "the cluster's CA is already being replaced"),
    (r"all nodes have the new cluster key already", "all nodes already have the new cluster key"),
)
_PATTERNS = tuple((re.compile(pattern, re.DOTALL), better) for pattern, better in _REWORDED)


@functools.lru_cache(_CACHE_SIZE)
def reworded(text: str) -> str:
    """Return the display form of a stored message. Unknown messages are returned unchanged."""
    for pattern, replacement in _PATTERNS:
        found = pattern.fullmatch(text)
        if found is not None:
            return found.expand(replacement)
    return text
