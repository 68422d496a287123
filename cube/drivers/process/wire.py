"""The data formats that the supervisor and the process driver share.

These are the launch order and the records of a task attempt. Supervisors import this module, so it
uses only the standard library (see supervisor.py).
"""

import errno
import os

VERSION = 1  # record format version; a supervisor may be older than the agent
READ_BYTES = 64 * 1024  # a pipe's default capacity

Order = dict[str, list[bytes]]


class ignoring:  # noqa: N801 - replaces contextlib.suppress, whose import takes 3 ms
    """A replacement for contextlib.suppress that avoids the cost of importing contextlib."""

    def __init__(self, *kinds: type[BaseException]) -> None:
        self._kinds = kinds

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> bool:
        return kind is not None and issubclass(kind, self._kinds)


def pack(fields: list[tuple[str, bytes]]) -> bytes:
    """Encode `key=value` fields, terminating each with NUL.

    NUL is a safe terminator, because it cannot occur in arguments or environment variables.
    """
    return b"".join(key.encode() + b"=" + value + b"\0" for key, value in fields)


def unpack(order: bytes) -> Order:
    fields: Order = {}
    for field in order.split(b"\0")[:-1]:
        key, _, value = field.partition(b"=")
        fields.setdefault(key.decode(), []).append(value)
    return fields


def first(order: Order, key: str) -> str:
    return os.fsdecode(order[key][0]) if order.get(key) else ""


def read_all(fd: int) -> bytes:
    """Read a whole seekable file, regardless of its current offset."""
    parts = []
    offset = 0
    while part := os.pread(fd, READ_BYTES, offset):
        parts.append(part)
        offset += len(part)
    return b"".join(parts)


def to_json(record: dict[str, str | int | bool | None]) -> bytes:
    """Encode a flat object as JSON.

    Non-ASCII text is backslash-escaped. This is acceptable because such text is only shown to
    users.
    """
    return b"{" + b",".join(quote(k) + b":" + _value(v) for k, v in record.items()) + b"}"


def _value(value: str | int | bool | None) -> bytes:
    if value is None:
        return b"null"
    if isinstance(value, bool):
        return b"true" if value else b"false"
    return str(value).encode() if isinstance(value, int) else quote(value)


def quote(text: str) -> bytes:
    plain = text.encode("ascii", "backslashreplace").decode()
    return (
        '"'
        + "".join(c if c >= " " and c not in '"\\\x7f' else f"\\u{ord(c):04x}" for c in plain)
        + '"'
    ).encode()


def write_new(path: str, content: bytes) -> bool:
    """Create a file atomically. Return False if it already exists."""
    temp_path = f"{path}.{os.getpid()}"
    write_file(temp_path, content, os.O_CREAT | os.O_TRUNC)
    try:
        os.link(temp_path, path)
    except FileExistsError:
        return False
    finally:
        os.unlink(temp_path)
    return True


def write_over(path: str, content: bytes) -> None:
    """Replace a file atomically, so that readers see either the old or the new content."""
    temp_path = f"{path}.{os.getpid()}"
    write_file(temp_path, content, os.O_CREAT | os.O_TRUNC)
    os.rename(temp_path, path)


def write_file(path: str, content: bytes, flags: int = 0) -> None:
    fd = os.open(path, os.O_WRONLY | flags, 0o600)
    try:
        if os.write(fd, content) != len(content):
            raise OSError(errno.ENOSPC, "No space left on device", path)
    finally:
        os.close(fd)
