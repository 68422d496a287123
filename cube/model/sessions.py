"""Requests, messages and limits for exec sessions, which run a command in a task."""

import re
from typing import Annotated, Literal

import msgspec

from cube.model.job import ID_MAX

ROWS_DEFAULT, COLUMNS_DEFAULT = 24, 80  # used when the terminal's size is unknown
SIDE_MAX = 10_000  # maximum number of rows or columns; no real terminal is larger
ARGV_BYTES_MAX = 128 * 1024  # the kernel's limit for a single argument
TERM_CHARS_MAX = 64
PATH_CHARS_MAX = 4096  # the kernel's limit for a path

NOT_EXECUTABLE = 126  # standard shell exit codes
NOT_FOUND = 127


NOT_A_DIRECTORY = 3  # exit code of a "look" action on a path that exists but is not a directory

# A shell script that begins with this line is ended in a way that leaves no orphans. Its subshells
# may briefly continue after one of their commands has been killed.
INTERRUPTIBLE = "trap 'exit 1' USR1\n"


class FileOrder(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """The file operation behind an exec command. A driver may perform the operation directly.

    The `get` action outputs a tar archive of `path`, rooted at the path's last component. If that
    component is `.`, the archive holds the directory's contents. `put` reads an archive from its
    input and unpacks it into the directory `path`. `look` exits with 0 if `path` is a directory and
    with `NOT_A_DIRECTORY` for any other file. It may also output a FileOwner.

    A relative path is resolved against the task's working directory.
    """

    action: Literal["get", "put", "look"]
    path: str


class FileOwner(msgspec.Struct, frozen=True):
    """The user and group that should own files copied into a task."""

    uid: Annotated[int, msgspec.Meta(ge=0, le=ID_MAX)] = 0
    gid: Annotated[int, msgspec.Meta(ge=0, le=ID_MAX)] = 0


class ExecOrder(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """A request to run a command in a task.

    With `tty`, the command gets a terminal of the given size and type, and all output goes to
    stdout. `files` describes the file operation that `argv` performs, if any.

    With `attach`, the session starts a one-off task that is waiting for its client, and `argv` is
    passed to the task's entrypoint. If `argv` is empty, the group's own command runs.
    """

    argv: tuple[str, ...]
    files: FileOrder | None = None
    tty: bool = False
    rows: int = ROWS_DEFAULT
    columns: int = COLUMNS_DEFAULT
    term: str = ""
    attach: bool = False

    def validation_error(self) -> str:
        """Return a sentence that explains why the request is invalid, or an empty string."""
        if self.attach and self.files is not None:
            return "files cannot be copied to or from a one-off command"
        if not (self.argv[0] if self.argv else self.attach):
            return "argv is empty: no command specified"
        if any("\0" in argument for argument in (*self.argv, self.term)):
            return "a command cannot contain a NUL character"
        if (
            sum(len(argument.encode(errors="replace")) + 1 for argument in self.argv)
            > ARGV_BYTES_MAX
        ):
            return f"the command is longer than {ARGV_BYTES_MAX} bytes"
        if not (0 < self.rows <= SIDE_MAX and 0 < self.columns <= SIDE_MAX):
            return f"rows and columns must be between 1 and {SIDE_MAX}"
        if len(self.term) > TERM_CHARS_MAX:
            return f"term is longer than {TERM_CHARS_MAX} characters"
        if self.files is not None:
            if "\0" in self.files.path or not 0 < len(self.files.path) <= PATH_CHARS_MAX:
                return f"files.path must be 1 to {PATH_CHARS_MAX} characters long, without NUL"
            if self.tty:
                return "files cannot be copied over a terminal"
        return ""


class ExecCaller(msgspec.Struct, frozen=True):
    """The caller of an exec command.

    `actor` is the caller's name in the cluster's history, `name` is the token's description,
    `remote` is the caller's address, and `through` is the node that forwarded the request.
    """

    actor: str
    role: str = ""
    name: str = ""
    remote: str = ""
    through: str = ""


# maximum length of a command when it is shown to users other than the caller
PROGRAM_CHARS_MAX = 100
# maximum length of the program's name when it is shown with a file path
_COPY_PROGRAM_CHARS_MAX = 30
# maximum length of each field that describes the caller; a token's description has up to 200
# characters
CALLER_CHARS_MAX = 250
_AFTER_PROGRAM = re.compile(r"([\s=]).+", re.DOTALL)
_UNPRINTABLE = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def program_of(order: ExecOrder) -> str:
    """Return a description of the command that is safe to show to any viewer of the cluster.

    Arguments are omitted, because they may contain secrets (`mysql -pPASSWORD`) and the log would
    keep them. For a file operation, both the program and the operation are shown, because the
    driver may perform the operation without running the program.
    """
    if not order.argv:
        return "the group's command"
    if order.files is None:
        # By mistake, the first word may be `NAME=VALUE` or a whole quoted command line.
        return one_line(_AFTER_PROGRAM.sub(r"\1…", order.argv[0]), PROGRAM_CHARS_MAX)
    name = order.argv[0][:_COPY_PROGRAM_CHARS_MAX]
    path = order.files.path
    description = f"{name} (cube cp {order.files.action} {path}"
    return one_line(description, PROGRAM_CHARS_MAX - 1) + ")"


def one_line(text: str, chars_max: int) -> str:
    """Truncate the text and replace control characters with question marks."""
    return _UNPRINTABLE.sub("?", text[:chars_max])


def is_one_line(text: str, chars_max: int) -> bool:
    """Return True if the text is short enough and has no control characters."""
    return len(text) <= chars_max and _UNPRINTABLE.search(text) is None


class ExecOutput(msgspec.Struct, frozen=True):
    stream: str  # stdout | stderr
    data: bytes


# The WebSocket protocol of /v1/tasks/{task}/exec. A binary message to the task is input. A binary
# message from the task is one of these stream bytes followed by output. Text messages are JSON:
# first an ExecOrder, then ToCommand and FromCommand messages.

STREAM_BYTES = {"stdout": b"\x01", "stderr": b"\x02"}
# large enough for a request with the longest allowed argv; output chunks are smaller
MESSAGE_BYTES_MAX = 256 * 1024


class ToCommand(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A control message from the client to a running command. `resize` is (rows, columns)."""

    resize: tuple[int, int] | None = None
    end_input: bool = False


class FromCommand(msgspec.Struct, frozen=True, omit_defaults=True):
    """A status message from a command to the client.

    `started` means that output may follow. `ended` marks the last message; if `exit_code` is None,
    `reason` explains why the exit code is unknown. `problem` also marks the last message, and means
    that the command could not start or continue.
    """

    started: bool = False
    ended: bool = False
    exit_code: int | None = None
    reason: str = ""
    problem: dict[str, object] | None = None
