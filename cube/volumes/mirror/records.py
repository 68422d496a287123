"""Encode the values that the two ends exchange, and check those that come from another node.

The format is marshal's, because 0.6.0 uses it. That module trusts its input: it allocates whatever
a length asks for, and builds code objects. So the bytes are checked before it sees them.
"""

import marshal
import re
from collections.abc import Callable, Iterable, Iterator
from typing import IO, Any

RECORD_BYTES_MAX = 256 << 20  # enough for a file with 65,000 hard links with the longest paths
_FORMAT = 4  # of marshal; hosts may have different versions of Python
_SHORT_MAX = 128
_LONG_DIGITS_MAX = 8  # of 15 bits each


def _code(letters: str) -> bytes:
    """Return a pattern for these type codes of CPython's marshal.c, with or without their flag."""
    codes = bytes(ord(letter) | flag for letter in letters for flag in (0, 0x80))
    return b"[%b]" % re.escape(codes)


def _counted(counts: Iterable[int], count_bytes: int, item_bytes: int) -> bytes:
    """Return a pattern for one of the counts, followed by that many items."""
    choices = (
        re.escape(count.to_bytes(count_bytes, "little", signed=count < 0))
        + b".{%d}" % (abs(count) * item_bytes)
        for count in counts
    )
    return b"(?:%b)" % b"|".join(choices)


# One match checks most records whole, which is several times as fast as a loop over their values.
_SMALL_VALUES = re.compile(
    b"(?:%b){1,256}"
    % b"|".join(
        (
            _code("ir") + b".{4}",
            _code("NTF{0"),
            _code(")") + b".",
            _code("l") + _counted(range(-_LONG_DIGITS_MAX, _LONG_DIGITS_MAX + 1), 4, 2),
            _code("sutaA") + _counted(range(_SHORT_MAX), 4, 1),
            _code("zZ") + _counted(range(256), 1, 1),
            _code("([") + b".\0\0\0",
        )
    ),
    re.DOTALL,
)
_LARGE_VALUE = re.compile(b"(?:(%b)|%b)(.{4})" % (_code("sutaA"), _code("([")), re.DOTALL)


class InvalidRecord(Exception):
    def __init__(self) -> None:
        super().__init__("the other node sent an invalid record")


def write(stream: IO[bytes], value: Any) -> int:
    data = marshal.dumps(value, _FORMAT)
    return stream.write(len(data).to_bytes(4) + data)


def read_own(stream: IO[bytes]) -> Any:
    """Return the next value that this node has written. Raise EOFError if it is incomplete."""
    return marshal.loads(stream.read(int.from_bytes(stream.read(4))))


def read(stream: IO[bytes]) -> Any:
    """Return the next value from another node. May raise EOFError or InvalidRecord."""
    if (size_bytes := int.from_bytes(stream.read(4))) > RECORD_BYTES_MAX:
        raise InvalidRecord
    data = stream.read(size_bytes)
    if not data or len(data) < size_bytes:
        raise EOFError
    try:
        _check_plain_data(data)
        return marshal.loads(data)
    except ValueError, TypeError, EOFError:
        raise InvalidRecord from None


def read_sequence(stream: IO[bytes], reader: Callable[[IO[bytes]], Any] = read) -> Iterator[Any]:
    while (value := reader(stream)) is not None:
        yield value


def _check_plain_data(data: bytes) -> None:
    """Raise an error unless the bytes encode plain data, and have as much as they announce."""
    at = 0
    announced = 0  # the items of long sequences, each of which takes at least one byte
    while at < len(data):
        if small := _SMALL_VALUES.match(data, at):
            at = small.end()
            continue
        if (large := _LARGE_VALUE.match(data, at)) is None:
            raise InvalidRecord
        is_string = large[1] is not None
        length = int.from_bytes(large[2], "little")
        at = large.end() + (length if is_string else 0)
        announced += 0 if is_string else length
        if max(at, announced) > len(data):
            raise InvalidRecord
