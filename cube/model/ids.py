"""Identifier types. All ids are opaque strings, which are only compared, shown and looked up.

Adapters generate random ids (cube.host.entropy). Task ids are derived from the scheduling plan's
random seed, so that every replica computes the same ids.
"""

import hashlib
from typing import NewType

NodeId = NewType("NodeId", str)  # UUID, generated when the node's data directory is created
# chosen at random by the command's proposer; unlike job names, job ids are never reused
JobId = NewType("JobId", str)
TaskId = NewType("TaskId", str)  # 16 hex digits
# either random, or a hash of the request's actor, method, path and Idempotency-Key header
CommandId = NewType("CommandId", str)
ClusterId = NewType("ClusterId", str)

TASK_ID_BYTES = 8  # with 64 bits, the probability of a collision among a million tasks is 3e-8


class TaskIds:
    """A generator that derives task ids from a plan's random seed, identically on every replica."""

    def __init__(self, seed: str) -> None:
        self._seed_hash = hashlib.blake2b(f"{seed}/".encode(), digest_size=TASK_ID_BYTES)

    def at(self, ordinal: int) -> TaskId:
        """Return the id of the task at position `ordinal` in the scheduling plan."""
        hashed = self._seed_hash.copy()
        hashed.update(b"%d" % ordinal)
        return TaskId(hashed.hexdigest())


def task_name(job: str, group: str, slot: int) -> str:
    """Return a task name such as `shop.web.2`.

    The name refers to the newest unfinished task in that slot.
    """
    return f"{job}.{group}.{slot}"
