"""Helpers for unit/volumes/test_move_loops.py, which other tests use too."""

import functools
from collections.abc import Callable, Coroutine
from typing import Any

from tests.support.virtual_time import run_virtual


def virtual(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    @functools.wraps(test)
    def run(**arguments: Any) -> None:
        run_virtual(test(**arguments))

    return run
