"""Cache values that are computed from a part of the state, until that part changes."""

import functools
import weakref
from collections.abc import Callable, Sequence
from operator import is_


class Derived[S, T]:
    """A single-entry cache for the result of calling `make` on a source object.

    `of(source)` returns `make(source)`. Sources must be immutable, and are compared by identity.
    """

    def __init__(self, make: Callable[[S], T]) -> None:
        self._make = make
        self._cached: tuple[S, T] | None = None

    def of(self, source: S) -> T:
        cached = self._cached
        if cached is None or cached[0] is not source:
            cached = self._cached = (source, self._make(source))
        return cached[1]


def once_per_change[*Parts, T](make: Callable[[*Parts], T]) -> Callable[[*Parts], T]:
    """Wrap `make` so that it is called again only when an argument is another object than before.

    The arguments must be immutable, and callers must not modify the result.
    """
    latest: tuple[tuple[object, ...], T] | None = None

    def cached(*parts: *Parts) -> T:
        nonlocal latest
        found = latest
        if found is None or not are_same(found[0], parts):
            found = latest = (parts, make(*parts))
        return found[1]

    return cached


def once_per_object[S, T](make: Callable[[S], T]) -> Callable[[S], T]:
    """Wrap `make` so that each result is cached for as long as its argument exists.

    The argument must be immutable.
    """
    cache: dict[int, tuple[weakref.ref[S], T]] = {}

    @functools.wraps(make)
    def cached(source: S) -> T:
        key = id(source)
        found = cache.get(key)
        if found is None:
            found = cache[key] = (weakref.ref(source, lambda _: cache.pop(key, None)), make(source))
        return found[1]

    return cached


def are_same(first: Sequence[object], others: Sequence[object]) -> bool:
    """Return True if both sequences hold the same objects, compared by identity.

    Unchanged objects keep their identity from one state to the next.
    """
    return len(first) == len(others) and all(map(is_, first, others, strict=True))
