"""Store the addresses, CA and token of each cluster that the user has logged in to.

~/.config/cube/contexts/NAME/   context.json, ca.crt and token (mode 0600, directories 0700)

~/.config/cube/current          the name of the current context

~/.config/cube/answered.json    the address that responded last, for each address list

~/.config/cube/here.json        this machine's cluster, which needs no login
"""

import contextlib
import os
import re
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

FILE_BYTES_MAX = 64 << 10
# maximum number of contexts listed; users create contexts manually, so there are few
CONTEXTS_MAX = 100
# maximum number of addresses stored per cluster; with this many, at least one should be reachable
ADDRESSES_MAX = 16
# Maximum number of address lists for which the most recently responding address is remembered.
ANSWERED_MAX = 32
PREVIOUS_SUFFIX = "~previous"  # no valid context name has this suffix
NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?")


class Context(msgspec.Struct, frozen=True, kw_only=True):
    """A cluster that the user has logged in to.

    Each of `addresses` includes its scheme. The first address is the one that the user entered, and
    `learned_at_ms` is when the other addresses were last refreshed. `name` is empty for the local
    agent's cluster.
    """

    name: str
    addresses: tuple[str, ...]
    cluster_id: str = ""
    cluster_name: str = ""
    learned_at_ms: int = 0


class Contexts:
    """The user's saved contexts.

    Read methods never raise, and treat damaged or missing files as absent. Write methods may raise
    OSError.
    """

    def __init__(self, env: Mapping[str, str]) -> None:
        base = env.get("XDG_CONFIG_HOME") or f"{env.get('HOME') or '.'}/.config"
        self.directory = Path(base) / "cube"

    def _context_dir(self, name: str) -> Path:
        """Return the context's directory, or its backup copy if save() was interrupted."""
        directory, previous = self._directories(name)
        return previous if previous.exists() and not directory.exists() else directory

    def _directories(self, name: str) -> tuple[Path, Path]:
        return self.directory / "contexts" / name, self.directory / "contexts" / (
            name + PREVIOUS_SUFFIX
        )

    def _file(self, name: str) -> Path:
        return self._context_dir(name) / "context.json" if name else self.directory / "here.json"

    def names(self) -> list[str]:
        try:
            context_names = sorted(
                {
                    name.removesuffix(PREVIOUS_SUFFIX)
                    for name in os.listdir(self.directory / "contexts")
                }
            )
        except OSError:
            return []
        return [name for name in context_names if NAME.fullmatch(name) and self.get(name)][
            :CONTEXTS_MAX
        ]

    def get(self, name: str) -> Context | None:
        if not NAME.fullmatch(name):
            return None
        return _context(self._file(name))

    def here(self) -> Context | None:
        """Return the cached context of the cluster that this machine's agent belongs to, if any."""
        return _context(self._file(""))

    def forget_local(self) -> None:
        """Delete the cached context of this machine's cluster, ignoring errors."""
        with contextlib.suppress(OSError):
            self._file("").unlink(missing_ok=True)

    def current(self) -> str:
        """Return the name of the current context, or "" if there is none."""
        try:
            return _read(self.directory / "current").decode().strip()
        except OSError, ValueError:
            return ""

    def ca_file(self, name: str) -> str | None:
        path = self._context_dir(name) / "ca.crt"
        return str(path) if path.is_file() else None

    def token_file(self, name: str) -> Path:
        return self._context_dir(name) / "token"

    def token(self, name: str) -> str | None:
        try:
            return _read(self.token_file(name)).decode("ascii").strip() or None
        except OSError, ValueError:
            return None

    def save(self, context: Context, ca_pem: str, token: str) -> None:
        """Store a context atomically, so that a crash leaves either the old or the new version."""
        directory, previous = self._directories(context.name)
        # This temporary name cannot collide with a valid context name.
        temporary = self._context_dir(f"{context.name}.{os.getpid()}~")
        shutil.rmtree(temporary, ignore_errors=True)
        self._make_private_dir(temporary)
        try:
            _write(temporary / "context.json", msgspec.json.encode(context), is_durable=True)
            for name, text in (("ca.crt", ca_pem), ("token", token)):
                if text:
                    _write(temporary / name, text.strip().encode() + b"\n", is_durable=True)
            if directory.exists():  # rename() cannot replace a non-empty directory
                shutil.rmtree(previous, ignore_errors=True)
                os.rename(directory, previous)
            os.rename(temporary, directory)
            shutil.rmtree(previous, ignore_errors=True)
        finally:
            shutil.rmtree(temporary, ignore_errors=True)

    def learn(self, context: Context) -> None:
        """Save a context's updated addresses, ignoring write errors."""
        with contextlib.suppress(OSError):
            if not context.name:
                self._make_private_dir(self.directory)
            _write(self._file(context.name), msgspec.json.encode(context))

    def use(self, name: str) -> None:
        """Make `name` the current context. An empty name clears the selection."""
        self._make_private_dir(self.directory)
        _write(self.directory / "current", f"{name}\n".encode())

    def remove(self, name: str) -> None:
        for directory in reversed(self._directories(name)):
            if directory.exists():
                shutil.rmtree(directory)
        if self.current() == name:
            self.use("")

    # Methods that track which address responded most recently

    def order(self, addresses: Sequence[str]) -> list[str]:
        """Return the addresses, starting with the one that responded most recently."""
        last = self._answered().get(",".join(addresses)) if len(addresses) > 1 else None
        return sorted(addresses, key=lambda address: address != last)

    def note_answer(self, addresses: Sequence[str], answered: str) -> None:
        """Record which address responded, for use by `order`. Write errors are ignored."""
        key = ",".join(addresses)
        known = self._answered()
        if len(addresses) < 2 or known.get(key, addresses[0]) == answered:
            return
        _ = known.pop(key, None)
        recent = dict([*known.items(), (key, answered)][-ANSWERED_MAX:])
        with contextlib.suppress(OSError):
            self._make_private_dir(self.directory)
            _write(self.directory / "answered.json", msgspec.json.encode(recent))

    def _answered(self) -> dict[str, str]:
        try:
            return msgspec.json.decode(_read(self.directory / "answered.json"), type=dict[str, str])
        except OSError, msgspec.MsgspecError, ValueError, RecursionError:
            return {}

    def _make_private_dir(self, directory: Path) -> None:
        """Create a directory and its parents, accessible only to their owner."""
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for parent in reversed(directory.relative_to(self.directory).parents):
            (self.directory / parent).mkdir(mode=0o700, exist_ok=True)
        directory.mkdir(mode=0o700, exist_ok=True)


def _context(path: Path) -> Context | None:
    try:
        return msgspec.json.decode(_read(path), type=Context)
    except OSError, msgspec.MsgspecError, ValueError, RecursionError:
        return None


def _read(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(FILE_BYTES_MAX)


def _write(path: Path, data: bytes, *, is_durable: bool = False) -> None:
    """Write a file atomically, readable only by its owner."""
    temporary = path.with_name(f"{path.name}.{os.getpid()}~")
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        with open(fd, "wb") as file:
            file.write(data)
            if is_durable:
                file.flush()
                os.fsync(fd)
        os.replace(temporary, path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
