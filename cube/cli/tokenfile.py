"""Read a token privately from a file, standard input, or a terminal with echo turned off."""

import sys
from codecs import BOM_UTF8  # some Windows editors write a byte order mark

from cube.cli.confirm import reserve_input
from cube.cli.exits import USAGE, CommandError

LINE_BYTES_MAX = 1_024  # a join token has 104 characters


def read_token(path: str, kind: str) -> str:
    """Read a token from the first line of a file, or of standard input if `path` is `-`.

    `kind` names the token in prompts and error messages.
    """
    try:
        if path != "-":
            with open(path, "rb") as file:
                line = file.readline(LINE_BYTES_MAX)
        elif sys.stdin.isatty():
            from getpass import getpass

            line = getpass(f"{kind}: ").encode()
        else:
            # Read only one line, leaving the rest of standard input for the command.
            reserve_input()
            line = sys.stdin.buffer.readline(LINE_BYTES_MAX)
    except EOFError:
        line = b""
    except OSError as error:
        raise CommandError(USAGE, f"cannot read {path}: {error.strerror or error}") from None
    token = line.removeprefix(BOM_UTF8).decode("ascii", "replace").strip()
    if not token:
        raise CommandError(USAGE, f"no {kind} found in {'the input' if path == '-' else path}")
    return token


def validate_token(token: str) -> str:
    """Return an API token without surrounding whitespace.

    Raise CommandError, without revealing the token, if it contains invalid characters.
    """
    stripped = token.strip()
    if not (stripped and stripped.isascii() and stripped.isprintable()):
        raise CommandError(
            USAGE,
            "the API token contains invalid characters",
            hint="copy the token again, or create a new one with `cube token create`",
        )
    return stripped
