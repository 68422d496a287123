"""The exceptions that the API client raises."""

import enum
from collections.abc import Sequence

from cube.model.views.answers import ProblemError, ProblemView


class ClientError(Exception):
    """The base class of all client errors. It is never raised directly."""


class ApiProblem(ClientError):
    """An error response from an agent.

    `code` is a stable identifier for programs. The messages are meant for users.
    """

    def __init__(self, problem: ProblemView) -> None:
        super().__init__(problem.detail)
        self.status = problem.status
        self.code = problem.code
        self.detail = problem.detail
        self.hint = problem.hint
        self.errors: tuple[ProblemError, ...] = problem.errors
        candidates = problem.candidates
        self.candidates: tuple[str, ...] = candidates if isinstance(candidates, tuple) else ()


class Unreachable(enum.Enum):
    """The connection failures that have a known remedy. Any other cause is given as text."""

    CONNECTION_CLOSED = "the connection was closed"
    TIMED_OUT = "timed out"
    NO_HTTPS = "it speaks HTTP, not HTTPS"
    SPEAKS_TLS = "it speaks HTTPS, not HTTP"
    UNKNOWN_CA = "it speaks HTTPS, but its certificate is from an unknown CA"
    RAFT = "this is the Raft port, which is only for nodes"
    SSH_MISSING = "ssh is not installed"
    SSH_NO_AGENT = "ssh works, but no agent is listening on the host"

    def __str__(self) -> str:
        return self.value


class SshFailed(OSError):
    """Raised when ssh fails, with its own message.

    `needs_answer` is True if ssh may succeed once it can ask about a host key or for a passphrase.
    """

    def __init__(self, cause: Unreachable | str, *, needs_answer: bool = False) -> None:
        super().__init__(str(cause))
        self.cause = cause
        self.needs_answer = needs_answer


class SshTimedOut(SshFailed):
    """Raised when ssh does not end in time."""


class NoAgent(ClientError):
    """Raised when no address responded. `causes` lists (address, reason) pairs in the order tried."""

    def __init__(self, causes: Sequence[tuple[str, Unreachable | str]]) -> None:
        super().__init__("; ".join(f"{address}: {cause}" for address, cause in causes))
        self.causes = tuple(causes)

    @property
    def unencrypted(self) -> list[str]:
        """Return the addresses that were skipped because they use plain HTTP."""
        return [address for address, cause in self.causes if cause is Unreachable.NO_HTTPS]


class StreamBroken(ClientError):
    """Raised when a stream ends prematurely."""


class BadAnswer(ClientError):
    """Raised when a response does not appear to come from a compatible agent."""


class InputUnreadable(ClientError):
    """Raised when a command's input cannot be read. Closing the session stops the command."""
