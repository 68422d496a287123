"""Format the message for tasks that run out of memory."""

from cube.model.units import format_size


def describe_oom_kills(count: int, limit_bytes: int) -> str:
    """Return a message such as `33 processes killed at its memory limit of 64 MiB`.

    A `limit_bytes` of 0 means that the task has no limit of its own.
    """
    killed = "1 process killed" if count == 1 else f"{count} processes killed"
    if limit_bytes:
        return f"{killed} at its memory limit of {format_size(limit_bytes)}"
    return f"{killed}: the node is out of memory"
