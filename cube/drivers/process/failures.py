"""Helpers that make the process driver raise only DriverFailed, never a raw OS error."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

from cube.model.errors import DriverFailed


def permanent(code: str, message: str) -> DriverFailed:
    """Return a DriverFailed for an error that retrying will not fix."""
    return DriverFailed(code, message, transient=False)


def transient(code: str, message: str) -> DriverFailed:
    """Return a DriverFailed for an error that retrying may fix."""
    return DriverFailed(code, message, transient=True)


def refused(error: OSError) -> DriverFailed:
    """Convert an OS error, such as a full disk or too many open files, to a transient failure."""
    return transient("host_refused", f"{error.filename or 'the host'}: {error.strerror}")


def host_errors[**P, R](
    call: Callable[P, Coroutine[Any, Any, R]],
) -> Callable[P, Coroutine[Any, Any, R]]:
    """Wrap a coroutine function so that it raises DriverFailed instead of OSError."""

    @functools.wraps(call)
    async def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return await call(*args, **kwargs)
        except OSError as error:
            raise refused(error) from error

    return wrapper


@contextlib.asynccontextmanager
async def deadline(timeout_ms: int, code: str, message: str) -> AsyncIterator[None]:
    """Raise a transient DriverFailed if the block takes longer than `timeout_ms`."""
    try:
        async with asyncio.timeout(timeout_ms / 1000):
            yield
    except TimeoutError:
        raise transient(code, f"{message} (after {timeout_ms / 1000:g} s)") from None
