"""Clusters that this user has logged in to: addresses, CA and token of each, in a directory of its own.

~/.config/cube/contexts/NAME/context.json, ca.crt, token     0600, in directories of 0700
~/.config/cube/current                                       the name of the one in use
~/.config/cube/answered.json                                 who answered last, of several addresses
~/.config/cube/here.json                                     this machine's cluster, which needs no login
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

FILE_BYTES_MAX = 64 << 10
CONTEXTS_MAX = 100  # shown; each is a directory that a person has made
ADDRESSES_MAX = 16  # of a cluster: enough that one of them lives
ANSWERED_MAX = 32  # lists of addresses whose last answerer is remembered
PREVIOUS = "~previous"  # no name of a context ends like this
NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?")


class Context(msgspec.Struct, frozen=True, kw_only=True):
    """`addresses` with their scheme; the first is the one that was typed. `learned_at_ms`: when the others
    were last asked for. `name`: empty for this machine's cluster."""

    name: str
    addresses: tuple[str, ...]
    cluster_id: str = ""
    cluster_name: str = ""
    learned_at_ms: int = 0


class Contexts:
    """Reading raises nothing: what is damaged or not there is no context. Writing raises OSError."""

    def __init__(self, env: Mapping[str, str]) -> None:
        base = env.get("XDG_CONFIG_HOME") or f"{env.get('HOME') or '.'}/.config"
        self.directory = Path(base) / "cube"

    def _of(self, name: str) -> Path:
        """Return the context's directory, or its previous one if save() was interrupted."""
        directory, previous = self._directories(name)
        return previous if previous.exists() and not directory.exists() else directory

    def _directories(self, name: str) -> tuple[Path, Path]:
        return self.directory / "contexts" / name, self.directory / "contexts" / (name + PREVIOUS)

    def _file(self, name: str) -> Path:
        return self._of(name) / "context.json" if name else self.directory / "here.json"

    def names(self) -> list[str]:
        try:
            found = sorted(
                {name.removesuffix(PREVIOUS) for name in os.listdir(self.directory / "contexts")}
            )
        except OSError:
            return []
        return [name for name in found if NAME.fullmatch(name) and self.get(name)][:CONTEXTS_MAX]

    def get(self, name: str) -> Context | None:
        if not NAME.fullmatch(name):
            return None
        return _context(self._file(name))

    def here(self) -> Context | None:
        """The cluster that this machine's agent belonged to, as far as it is known."""
        return _context(self._file(""))

    def forget_here(self) -> None:
        """Nothing happens where nothing can be deleted."""
        with contextlib.suppress(OSError):
            self._file("").unlink(missing_ok=True)

    def current(self) -> str:
        """Empty: none."""
        try:
            return _read(self.directory / "current").decode().strip()
        except (OSError, ValueError):
            return ""

    def ca_file(self, name: str) -> str | None:
        path = self._of(name) / "ca.crt"
        return str(path) if path.is_file() else None

    def token_file(self, name: str) -> Path:
        return self._of(name) / "token"

    def token(self, name: str) -> str | None:
        try:
            return _read(self.token_file(name)).decode("ascii").strip() or None
        except (OSError, ValueError):
            return None

    def save(self, context: Context, ca_pem: str, token: str) -> None:
        """Store a context. After an error or a crash, either the old or the new one is complete."""
        directory, previous = self._directories(context.name)
        fresh = self._of(f"{context.name}.{os.getpid()}~")  # no name of a context
        shutil.rmtree(fresh, ignore_errors=True)
        self._make(fresh)
        try:
            _write(fresh / "context.json", msgspec.json.encode(context), is_durable=True)
            for name, text in (("ca.crt", ca_pem), ("token", token)):
                if text:
                    _write(fresh / name, text.strip().encode() + b"\n", is_durable=True)
            if directory.exists():  # rename() cannot replace a directory that has files
                shutil.rmtree(previous, ignore_errors=True)
                os.rename(directory, previous)
            os.rename(fresh, directory)
            shutil.rmtree(previous, ignore_errors=True)
        finally:
            shutil.rmtree(fresh, ignore_errors=True)

    def learn(self, context: Context) -> None:
        """Its addresses are these; nothing happens where they cannot be written."""
        with contextlib.suppress(OSError):
            if not context.name:
                self._make(self.directory)
            _write(self._file(context.name), msgspec.json.encode(context))

    def use(self, name: str) -> None:
        """Empty: none."""
        self._make(self.directory)
        _write(self.directory / "current", f"{name}\n".encode())

    def remove(self, name: str) -> None:
        for directory in reversed(self._directories(name)):
            if directory.exists():
                shutil.rmtree(directory)
        if self.current() == name:
            self.use("")

    # Who answered

    def order(self, addresses: Sequence[str]) -> list[str]:
        """Who answered last time is asked first."""
        last = self._answered().get(",".join(addresses)) if len(addresses) > 1 else None
        return sorted(addresses, key=lambda address: address != last)

    def note_answer(self, addresses: Sequence[str], answered: str) -> None:
        """For order(). Nothing happens where it cannot be written."""
        key = ",".join(addresses)
        known = self._answered()
        if len(addresses) < 2 or known.get(key, addresses[0]) == answered:
            return
        _ = known.pop(key, None)
        kept = dict([*known.items(), (key, answered)][-ANSWERED_MAX:])
        with contextlib.suppress(OSError):
            self._make(self.directory)
            _write(self.directory / "answered.json", msgspec.json.encode(kept))

    def _answered(self) -> dict[str, str]:
        try:
            return msgspec.json.decode(_read(self.directory / "answered.json"), type=dict[str, str])
        except (OSError, msgspec.MsgspecError, ValueError, RecursionError):
            return {}

    def _make(self, directory: Path) -> None:
        """With those above it, each for its owner only."""
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for parent in reversed(directory.relative_to(self.directory).parents):
            (self.directory / parent).mkdir(mode=0o700, exist_ok=True)
        directory.mkdir(mode=0o700, exist_ok=True)


def _context(path: Path) -> Context | None:
    try:
        return msgspec.json.decode(_read(path), type=Context)
    except (OSError, msgspec.MsgspecError, ValueError, RecursionError):
        return None


def _read(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(FILE_BYTES_MAX)


def _write(path: Path, data: bytes, *, is_durable: bool = False) -> None:
    """For its owner only, whole or not at all."""
    fresh = path.with_name(f"{path.name}.{os.getpid()}~")
    fd = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        with open(fd, "wb") as file:
            file.write(data)
            if is_durable:
                file.flush()
                os.fsync(fd)
        os.replace(fresh, path)
    except BaseException:
        fresh.unlink(missing_ok=True)
        raise
