"""Open a TLS connection to an agent through ssh, using the first host that responds.

ssh gives no sign that it has connected, so an attempt lasts until the agent responds. Attempts
overlap, as in `happy_eyeballs`, and therefore never ask the user anything. Only if all of them fail
does ssh get the terminal, for one host at a time.
"""

import contextlib
import queue
import socket
import ssl
import subprocess
import tempfile
import threading
from collections.abc import Callable, Sequence
from typing import Protocol

from cube.client import ssh
from cube.client.errors import SshFailed, Unreachable
from cube.client.happy_eyeballs import DialResult, dial
from cube.model.parsing.addresses import join_address
from cube.tls import is_cut_off

HEAD_START_S = 1.5  # most new ssh connections take less
DIRECT_TIMEOUT_S = 3.0  # a closed port must not delay ssh's questions and errors for long
EXIT_TIMEOUT_S = 2.0  # time for ssh to exit after it has closed the connection
BUFFER_BYTES = 256 << 10  # the default for a socket pair is 8 KiB on macOS
EXIT_REFUSED = 97
# A substitute for `ssh -W` where sshd does not forward ports. It ends when either side closes.
_RELAY = (
    "bash -c 'exec 3<>/dev/tcp/{host}/{port} || exit {refused}; "
    "{{ cat >&3 && kill $$; }} <&0 2>/dev/null & exec cat <&3'"
)

# Begins TLS on a connection to a host, and returns the socket to use once the agent has responded.
Greet = Callable[[socket.socket, str], socket.socket]


class Route(Protocol):
    """An agent's address. `ssh` is its ssh:// URL, or empty if it is reached directly."""

    @property
    def host(self) -> str: ...
    @property
    def port(self) -> int: ...
    @property
    def ssh(self) -> str: ...


class _SshEnded(Exception):
    """Raised when ssh ends before the agent has responded."""

    def __init__(self, code: int, message: str) -> None:
        self.code = code
        self.message = message


def dial_any(routes: Sequence[Route], greet: Greet, timeout_s: float) -> DialResult:
    """Return a connection to the first agent that responds to `greet`."""

    def reach(number: int) -> socket.socket:
        route = routes[number]
        if route.ssh:
            return _open(ssh.parse_destination(route.ssh), greet, timeout_s)
        return _open_directly(route, greet, timeout_s)

    result = _race(len(routes), reach)
    if result.winner is not None or not ssh.can_ask():
        return result
    failures = dict(result.failures)
    for number, error in sorted(result.failures.items()):
        if isinstance(error, SshFailed) and error.needs_answer:
            try:
                ssh.connect_asking(ssh.parse_destination(routes[number].ssh))
                connection = reach(number)
            except OSError as again:
                failures[number] = again
            else:
                del failures[number]
                return DialResult(number, connection, failures)
    return DialResult(None, None, failures)


def _open_directly(route: Route, greet: Greet, timeout_s: float) -> socket.socket:
    dialled = dial([(route.host, route.port)], min(timeout_s, DIRECT_TIMEOUT_S))
    if dialled.connection is None:
        raise dialled.failures[0]
    dialled.connection.settimeout(timeout_s)
    try:
        return greet(dialled.connection, route.host)
    except BaseException:
        dialled.connection.close()
        raise


def _race(count: int, reach: Callable[[int], socket.socket]) -> DialResult:
    """Call `reach` for one number after another, each with a head start, until a call succeeds."""
    results: queue.SimpleQueue[tuple[int, socket.socket | Exception]] = queue.SimpleQueue()
    first_place = threading.Lock()

    def attempt(number: int) -> None:
        try:
            connection = reach(number)
        except Exception as error:  # noqa: BLE001 - passed to the waiting thread
            results.put((number, error))
        else:
            if first_place.acquire(blocking=False):
                results.put((number, connection))
            else:
                connection.close()

    failures: dict[int, OSError] = {}
    started = 0
    while len(failures) < count:
        if started < count:
            threading.Thread(target=attempt, args=(started,), daemon=True).start()
            started += 1
        try:
            number, result = results.get(timeout=HEAD_START_S if started < count else None)
        except queue.Empty:
            continue
        if isinstance(result, socket.socket):
            return DialResult(number, result, failures)
        if not isinstance(result, OSError):
            raise result
        failures[number] = result
    return DialResult(None, None, failures)


def _open(destination: ssh.Destination, greet: Greet, timeout_s: float) -> socket.socket:
    """Connect to the host's agent. May raise SshFailed, or SSLError if TLS fails."""
    host, port = destination.api
    forward = ("-W", join_address(host, port))
    try:
        try:
            return _through(destination, forward, (), greet, timeout_s)
        except _SshEnded as ended:
            if ended.code == ssh.EXIT_SSH:
                raise
        # The shared connection has died under this attempt, so the next one opens another.
        return _through(destination, forward, (), greet, timeout_s)
    except _SshEnded as ended:
        if not ssh.is_connected(destination):
            raise ssh.failure_of(destination, ended.message) from None
    # ssh does not say whether sshd forbids forwarding or nothing listens. The relay finds out.
    relay = _RELAY.format(host=host, port=port, refused=EXIT_REFUSED)
    try:
        return _through(destination, (), (relay,), greet, timeout_s)
    except _SshEnded as ended:
        if ended.code == EXIT_REFUSED:
            raise SshFailed(Unreachable.SSH_NO_AGENT) from None
        if ended.code == 0:
            raise ConnectionResetError("the connection was closed") from None
        raise SshFailed(_not_forwarded(forward[1], ended.message)) from None
    except ssl.SSLCertVerificationError:
        raise
    except ssl.SSLError:  # the account's shell has printed something
        raise SshFailed(_not_forwarded(forward[1], "")) from None


def _not_forwarded(api: str, message: str) -> str:
    return (
        f"sshd cannot connect to {api}: either no agent is listening there, or AllowTcpForwarding "
        "or PermitOpen forbids it\n"
        f"{message}"
    ).strip()


def _through(
    destination: ssh.Destination,
    options: Sequence[str],
    command: Sequence[str],
    greet: Greet,
    timeout_s: float,
) -> socket.socket:
    """Start ssh, and greet the agent over its input and output. ssh ends when the result is closed."""
    ours, theirs = socket.socketpair()
    with contextlib.ExitStack() as on_failure, tempfile.TemporaryFile() as stderr:
        on_failure.enter_context(ours)
        with theirs:
            for end in (ours, theirs):
                end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
            streams = (theirs.fileno(), theirs.fileno(), stderr)
            process = ssh.start(destination, options, command, streams)
        ours.settimeout(timeout_s)
        try:
            connection = greet(ours, destination.api[0])
        except OSError as error:
            if isinstance(error, ConnectionError) or is_cut_off(error):
                with contextlib.suppress(subprocess.TimeoutExpired):
                    raise _SshEnded(process.wait(EXIT_TIMEOUT_S), ssh.last_words(stderr)) from None
            process.kill()
            process.wait()
            if isinstance(error, TimeoutError):
                raise SshFailed(f"timed out\n{ssh.last_words(stderr)}".strip()) from None
            raise
        on_failure.pop_all()
    threading.Thread(target=process.wait, daemon=True).start()
    return connection
