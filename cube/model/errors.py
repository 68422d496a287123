"""Cube's exception types.

A rejected command is reported through a return value, not an exception (see outcome.py).
"""

from cube.model.storage.operations import FailureCode, VolumeFailure


class CubeError(Exception):
    """The base class of Cube's exceptions. This class is never raised directly."""


class Unavailable(CubeError):
    """A temporary failure in which the operation had no effect and can be retried.

    For example, there is no leader or quorum, or a peer or engine is unreachable.
    """


class OutcomeUnknown(CubeError):
    """An error raised when an operation may or may not have taken effect.

    Retry the operation only with the same command_id.
    """


class VolumeFailed(CubeError):
    """A failure of a volume operation. `code` is a model.storage.operations.FailureCode."""

    def __init__(self, code: FailureCode, detail: str = "") -> None:
        super().__init__(f"{code.value}: {detail}" if detail else code.value)
        self.failure = VolumeFailure(code, detail)


class DriverFailed(CubeError):
    """A failure of a driver operation.

    `transient` is True if the same call may succeed later (hung engine, busy registry), and False
    if it never will (missing image, command not found, port in use). `code` is a short snake_case
    name, such as image_missing or engine_down. It is reported as the reason for the task's state.
    """

    def __init__(self, code: str, message: str, *, transient: bool) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.transient = transient


class BadBytes(CubeError):
    """An error raised for input that cannot be parsed.

    Only codecs and configuration parsers raise this error.
    """


class BadPacket(BadBytes):
    """An error raised for a malformed datagram, frame, log record or snapshot."""


class TooOld(BadPacket):
    """An error raised when this release does not support the cluster's level (see model.levels)."""


class ConfigError(Exception):
    """One error in a file, with its location, a description and a hint for fixing it."""

    def __init__(
        self, path: str, problem: str, hint: str = "", *, is_unknown_key: bool = False
    ) -> None:
        super().__init__(f"{path}: {problem}" + (f" ({hint})" if hint else ""))
        self.path = path
        self.problem = problem
        self.hint = hint
        self.is_unknown_key = is_unknown_key


class BadConfig(BadBytes):
    """An error raised for an invalid job file or agent configuration.

    `errors` lists all the errors in the file.
    """

    def __init__(self, errors: list[ConfigError]) -> None:
        assert errors
        super().__init__("; ".join(str(error) for error in errors))
        self.errors = errors


def format_complaint(what: str, why: str = "", hint: str = "") -> str:
    """Format an error for display, with optional "why" and "try" sections.

    Continuation lines are indented to align within their section. Only a newline character counts
    as a line break.
    """
    output = ""
    for label, text in (("error: ", what), ("  why: ", why), ("  try: ", hint)):
        if text:
            output += label + text.rstrip("\n").replace("\n", "\n" + " " * len(label)) + "\n"
    return output
