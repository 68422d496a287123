"""A fake API client that gives CLI commands canned responses."""

from collections.abc import Callable
from typing import Any

from cube.client.client import Client


class FakeClient(Client):
    """An API client with stubbed methods, as in `FakeClient(job=JOB, tasks=[])`.

    Each keyword argument names a method. Its value is either the method's return value or a
    function to call instead. For a real API, see tests/fakes/served.py.
    """

    def __init__(self, **answers: Any) -> None:
        for name, answer in answers.items():
            assert hasattr(Client, name), name
            setattr(self, name, answer if callable(answer) else _always(answer))


def _always(answer: Any) -> Callable[..., Any]:
    return lambda *_, **__: answer
