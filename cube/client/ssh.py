"""Reach hosts with the system's ssh, so that keys, jump hosts and ~/.ssh/config work as usual.

All calls to a host share one connection, which ssh keeps open in the background for a few minutes.
Cube sets no option about host keys or authentication.
"""

import contextlib
import hashlib
import ipaddress
import os
import re
import socket
import stat
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import IO, NamedTuple

from cube.client.errors import SshFailed, SshTimedOut, Unreachable
from cube.model.parsing.addresses import is_loopback, join_address, split_address

SCHEME = "ssh://"
API_DEFAULT = ("127.0.0.1", 7700)
EXIT_SSH = 255  # ssh's exit code for its own errors, as opposed to those of the remote command
CONNECT_TIMEOUT_S = 10
ANSWER_TIMEOUT_S = 300  # time for the user to answer the questions of a jump host
RUN_TIMEOUT_S = 60.0
SHARED_FOR_S = 300  # how long an unused connection stays open
ALIVE_INTERVAL_S, ALIVE_PROBES = 5, 3  # ssh closes a dead connection within 20 s
ERROR_BYTES_MAX = 4 << 10
OUTPUT_BYTES_MAX = 1 << 20
# Scripts print this first. Whatever precedes it comes from the user's shell or from sudo.
BEGIN = "cube-output-begins"
# A socket's path has at most 103 bytes on macOS. Its name has 48, and ssh appends 17 at first.
CONTROL_DIR_CHARS_MAX = 37
_PLAIN_PATH = re.compile(r"/[A-Za-z0-9/._-]+")  # ssh splits or expands other characters
_USER = re.compile(r"\w[\w.@+-]*", re.ASCII)
_HOST = re.compile(r"\w[\w.+-]*", re.ASCII)
_NEEDS_ANSWER = re.compile("Permission denied|Host key verification failed|Too many authentication")
_PROXY_FAILED = re.compile("UNKNOWN port 65535|exchange_identification")
_terminal = threading.Lock()


@dataclass(frozen=True)
class Destination:
    """An account on a host. An empty `user` and a `port` of 0 are left to ssh's configuration.

    `api` is the address of the host's agent as seen from the host. Comparisons ignore it.
    """

    user: str
    host: str
    port: int = 0
    api: tuple[str, int] = field(default=API_DEFAULT, compare=False)

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        place = f"{host}:{self.port}" if self.port else host
        return f"{self.user}@{place}" if self.user else place

    @property
    def url(self) -> str:
        """Return the form that contexts store, which includes `api` unless it is the default."""
        return f"{SCHEME}{self}" + (
            "" if self.api == API_DEFAULT else f"/{join_address(*self.api)}"
        )

    def argv(self, *ssh_options: str) -> list[str]:
        """Return ssh's command line up to and including the destination.

        `ssh_options` override Cube's, because ssh uses the first value of each option. Call
        `connect` first, so that the user has time to answer ssh's questions.
        """
        options = [
            f"ConnectTimeout={CONNECT_TIMEOUT_S}",
            f"ServerAliveInterval={ALIVE_INTERVAL_S}",
            f"ServerAliveCountMax={ALIVE_PROBES}",
            # The user's settings for interactive sessions would get in the way.
            "RequestTTY=no",
            "RemoteCommand=none",
            "PermitLocalCommand=no",
            "ClearAllForwardings=yes",
        ]
        if not can_ask():
            options.append("BatchMode=yes")
        if directory := _control_dir():
            # %C stands for the resolved address, which aliases behind two jump hosts may share.
            alias = hashlib.sha256(self.host.encode()).hexdigest()[:8]
            options += [
                "ControlMaster=auto",
                f"ControlPath={directory}/{alias}%C",
                f"ControlPersist={SHARED_FOR_S}",
            ]
        return [
            "ssh",
            *ssh_options,
            *(word for option in options for word in ("-o", option)),
            *(("-l", self.user) if self.user else ()),
            *(("-p", str(self.port)) if self.port else ()),
            "--",
            self.host,
        ]


def parse_destination(text: str) -> Destination:
    """Parse `[ssh://][USER@]HOST[:SSHPORT][/[APIHOST:]APIPORT]`, or raise ValueError."""
    authority, _, api = text.strip().removeprefix(SCHEME).partition("/")
    user, at, place = authority.rpartition("@")
    if ":" in user:
        raise ValueError("an ssh address cannot contain a password; ssh will prompt for it")
    try:
        host, port = _host_and_port(place)
        if at and not _USER.fullmatch(user):
            raise ValueError(user)
        if not api:
            return Destination(user, host, port)
        api_host, api_port = split_address(api if ":" in api else f"{API_DEFAULT[0]}:{api}")
        return Destination(user, host, port, (_checked_host(api_host), api_port))
    except ValueError:
        raise ValueError(
            f"{text!r} is not a valid ssh address; expected USER@HOST[:PORT]"
        ) from None


def _host_and_port(place: str) -> tuple[str, int]:
    if place.startswith("[") and place.endswith("]"):
        return _checked_host(place[1:-1]), 0
    if place.count(":") != 1 and not place.startswith("["):
        return _checked_host(place), 0
    host, port = split_address(place)
    return _checked_host(host), port


def _checked_host(host: str) -> str:
    """Return the host, or raise ValueError if ssh or a shell could take it for something else."""
    if _HOST.fullmatch(host):
        return host
    return str(ipaddress.IPv6Address(host.replace("%", "/")))  # a zone may contain anything


def _control_dir() -> str:
    """Return a private directory for the sockets of shared connections, or "" if there is none."""
    for directory in (
        f"{os.environ.get('XDG_RUNTIME_DIR', '.')}/cube-ssh",
        f"/tmp/cube-ssh-{os.getuid()}",  # TMPDIR is too long on macOS
        f"{os.environ.get('HOME', '.')}/.ssh/cube",
    ):
        if len(directory) > CONTROL_DIR_CHARS_MAX or not _PLAIN_PATH.fullmatch(directory):
            continue
        with contextlib.suppress(OSError):
            with contextlib.suppress(FileExistsError):
                os.mkdir(directory, 0o700)
            found = os.lstat(directory)
            if (
                found.st_uid == os.getuid()
                and stat.S_ISDIR(found.st_mode)
                and not found.st_mode & 0o077
            ):
                return directory
    return ""


def can_ask() -> bool:
    """Return True if a user is watching, and can answer ssh's questions."""
    return sys.stderr.isatty()


def start(
    destination: Destination,
    options: Sequence[str],
    command: Sequence[str],
    streams: tuple[int | IO[bytes], int | IO[bytes], IO[bytes]],
    *,
    asks: bool = False,
) -> subprocess.Popen[bytes]:
    """Start ssh with the given standard streams. Raise SshFailed if it cannot be started.

    Unless `asks` is True, ssh gets no terminal, because BatchMode does not apply to jump hosts.
    """
    mode = f"ConnectTimeout={ANSWER_TIMEOUT_S}" if asks else "BatchMode=yes"
    try:
        return subprocess.Popen(
            [*destination.argv(*options, "-o", mode), *command],
            stdin=streams[0],
            stdout=streams[1],
            stderr=streams[2],
            start_new_session=not asks,
            env=None if asks else {**os.environ, "SSH_ASKPASS_REQUIRE": "never"},
        )
    except FileNotFoundError:
        raise SshFailed(Unreachable.SSH_MISSING) from None
    except OSError as error:
        raise SshFailed(f"cannot run ssh: {error.strerror}") from None


def _call(
    destination: Destination,
    options: Sequence[str],
    command: Sequence[str] = (),
    data: bytes = b"",
    *,
    asks: bool = False,
    timeout_s: float | None = RUN_TIMEOUT_S,
) -> subprocess.CompletedProcess[str]:
    """Run ssh to its end. Its output goes to files, since a shared connection may hold a pipe open."""
    with tempfile.TemporaryFile() as stdout, tempfile.TemporaryFile() as stderr:
        process = start(destination, options, command, (subprocess.PIPE, stdout, stderr), asks=asks)
        try:
            process.communicate(data, timeout_s)
        except subprocess.TimeoutExpired:
            raise SshTimedOut(f"timed out\n{last_words(stderr)}".strip()) from None
        finally:
            process.terminate()  # unlike SIGKILL, this lets ssh restore the terminal
            code = process.wait()
        stdout.seek(0)
        output = stdout.read(OUTPUT_BYTES_MAX).decode(errors="replace")
        return subprocess.CompletedProcess(process.args, code, output, last_words(stderr))


def last_words(stderr: IO[bytes]) -> str:
    """Return the end of the file to which ssh has written its errors."""
    size = os.fstat(stderr.fileno()).st_size
    data = os.pread(stderr.fileno(), ERROR_BYTES_MAX, max(0, size - ERROR_BYTES_MAX))
    return "\n".join(filter(None, data.decode(errors="replace").splitlines()))


def dialled_address(destination: Destination) -> str:
    """Return the IPv4 address that ssh's configuration names, or "" if it is unknown or loopback."""
    with contextlib.suppress(OSError, UnicodeError):
        for line in _call(destination, ("-G",)).stdout.splitlines():
            if line.startswith("hostname "):
                address = socket.gethostbyname(line.partition(" ")[2])
                return "" if is_loopback(address) else address
    return ""


def is_connected(destination: Destination) -> bool:
    """Return True if a shared connection to the host is open."""
    return _call(destination, ("-O", "check")).returncode == 0


def failure_of(destination: Destination, message: str) -> SshFailed:
    """Return the error for ssh's message about a failed connection."""
    if _PROXY_FAILED.search(message):
        # ssh discards the errors of a jump host if the connection is to be shared.
        message = _call(destination, ("-o", "ControlPath=none"), ("exit",)).stderr or message
    return SshFailed(message or "ssh failed", needs_answer=bool(_NEEDS_ANSWER.search(message)))


def connect(destination: Destination) -> None:
    """Open the shared connection, letting ssh ask its questions if there is a terminal.

    Raise SshFailed with ssh's own message.
    """
    done = _call(destination, (), ("exit",))
    if done.returncode == EXIT_SSH:
        failure = failure_of(destination, done.stderr)
        if not (failure.needs_answer and can_ask()):
            raise failure
        connect_asking(destination)


def connect_asking(destination: Destination) -> None:
    """Open the shared connection with ssh on the terminal. Raise SshFailed on failure."""
    with _terminal:
        done = _call(destination, (), ("exit",), asks=True, timeout_s=None)
    if done.returncode == EXIT_SSH:
        raise failure_of(destination, done.stderr)


class Result(NamedTuple):
    """The outcome of a script. If it has not begun, `errors` has all that the host printed."""

    code: int
    output: str
    errors: str
    has_begun: bool


def run(destination: Destination, command: str, data: bytes, timeout_s: float) -> Result:
    """Run a command that first prints BEGIN, with `data` as its input. Call `connect` first.

    Raise SshFailed if ssh fails before the command begins, and SshTimedOut after `timeout_s`.
    """
    options = ("-o", f"ConnectTimeout={CONNECT_TIMEOUT_S}")
    # ssh stays on the terminal, so that Ctrl-C ends it even if another thread is waiting for it.
    done = _call(destination, options, (command,), data, asks=True, timeout_s=timeout_s)
    before, marker, output = done.stdout.partition(f"{BEGIN}\n")
    if marker:
        return Result(done.returncode, output, done.stderr, has_begun=True)
    if done.returncode == EXIT_SSH:
        raise failure_of(destination, done.stderr)
    return Result(done.returncode, "", before + done.stderr, has_begun=False)


def run_script(destination: Destination, script: str) -> Result:
    """Run a short script with sh, whatever the account's shell. Raise SshFailed if ssh fails."""
    data = f"echo {BEGIN}; {{\n{script}\n}} </dev/null\n".encode()
    result = run(destination, "sh", data, RUN_TIMEOUT_S)
    if result.code == EXIT_SSH:
        raise SshFailed(result.errors or "the connection was lost")
    return result
