"""Say what a command was doing when the cluster refused it."""

import contextlib
from collections.abc import Iterator

from cube.cli.errors import to_command_error
from cube.cli.exits import CommandError
from cube.client.errors import ApiProblem


@contextlib.contextmanager
def explaining(what: str) -> Iterator[None]:
    """Convert a rejected or failed request to a CommandError with the message `what`."""
    try:
        yield
    except ApiProblem as problem:
        error = to_command_error(problem)
        if error is None or problem.code not in ("refused", "driver_failed", "node_unreachable"):
            raise
        raise CommandError(error.code, what, error.what, error.hint) from None
