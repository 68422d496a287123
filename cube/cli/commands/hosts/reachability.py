"""Test which ports the hosts can reach on each other, before Cube is installed on them.

systemd-socket-activate listens and bash sends, because every supported host has both.
"""

import contextlib
import secrets
import shlex
import socket
import subprocess
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from cube.cli.commands.hosts import remote
from cube.cli.exits import FAILED, CommandError
from cube.client.ssh import Destination

CONNECT_TIMEOUT_S = 5
LISTEN_S_MAX = 600
LINGER_S = 1  # lets a listener print what it has received

_LISTEN = f"""\
listen() {{
  timeout {LISTEN_S_MAX} systemd-socket-activate --$3 -l 0.0.0.0:$2 \\
    sh -c 'exec dd bs=512 count=1000 <&3' </dev/null 2>/dev/null &
  pids="$pids $!"
  until grep -q ":$(printf %04X $2) 0*:0000" /proc/net/$1; do kill -0 $! || exit 1; sleep 0.1; done
}}
trap 'kill $pids; wait' EXIT; trap exit HUP PIPE
"""
# A datagram is sent three times, in case one is lost. A running agent is sent nothing.
_SEND = f"""\
try() {{ timeout {CONNECT_TIMEOUT_S} bash -c "$@" </dev/null 2>/dev/null & }}
udp() {{ try 'for n in 1 2 3; do echo $1 >"/dev/udp/$0"; sleep 0.2; done' "$@"; }}
tcp() {{ try 'echo $1 >"/dev/tcp/$0"' "$@"; }}
agent() {{ try ': >"/dev/tcp/$0" && echo $1' "$@"; }}
"""


class Route(NamedTuple):
    """A connection that must work.

    `source` is None for this machine. `listener` is the host that should receive the connection, or
    None if an agent listens there already.
    """

    source: Destination | None
    listener: Destination | None
    address: str
    protocol: str
    port: int


def blocked(routes: Sequence[Route]) -> list[Route]:
    """Try the routes, and return those that do not work."""
    # Others may write to the listeners too, such as the nodes that knew an earlier host there.
    nonce = secrets.token_hex(8)
    marks = {route: f"{nonce}-{number}-" for number, route in enumerate(routes)}
    sources = list(dict.fromkeys(route.source for route in routes))
    ports: dict[Destination, set[tuple[str, int]]] = defaultdict(set)
    for route in routes:
        if route.listener is not None:
            ports[route.listener].add((route.protocol, route.port))

    def send(source: Destination | None) -> str:
        own = {route: mark for route, mark in marks.items() if route.source == source}
        return _send_from_here(own) if source is None else _send_from(source, own)

    with contextlib.ExitStack() as stack:
        listeners = {one: stack.enter_context(_listening(one, ports[one])) for one in ports}
        seen = {None: " ".join(remote.for_each(sources, send))}
        outputs = remote.for_each(list(listeners.values()), _stop)
    heard = seen | dict(zip(listeners, outputs, strict=True))
    return [route for route, mark in marks.items() if mark not in heard[route.listener]]


@contextlib.contextmanager
def _listening(
    destination: Destination, ports: Iterable[tuple[str, int]]
) -> Iterator[subprocess.Popen[bytes]]:
    """Listen on the ports of a host, and print what arrives until the process's input is closed."""
    modes = {"tcp": "accept", "udp": "datagram"}
    script = _LISTEN + "".join(f"listen {kind} {port:d} {modes[kind]}\n" for kind, port in ports)
    script += f"echo listening; cat; sleep {LINGER_S}"
    argv = [*destination.argv(), remote.as_root(script)]
    pipe = subprocess.PIPE
    # Without a buffer, reading one line leaves the others for `_stop`.
    with subprocess.Popen(argv, 0, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL) as process:
        try:
            assert process.stdout is not None
            if not any(line.endswith(b"listening\n") for line in process.stdout):
                why = "systemd-socket-activate cannot listen on the ports"
                hint = "ss -lntup    on that host shows whether the ports are in use"
                raise CommandError(FAILED, f"cannot test the ports of {destination}", why, hint)
            yield process
        finally:
            process.kill()


def _stop(listener: subprocess.Popen[bytes]) -> str:
    try:
        return listener.communicate(timeout=remote.TIMEOUT_S)[0].decode(errors="replace")
    except subprocess.TimeoutExpired:
        return ""


def _send_from(source: Destination, marks: dict[Route, str]) -> str:
    lines = [
        shlex.join(
            [route.protocol if route.listener else "agent", f"{route.address}/{route.port}", mark]
        )
        for route, mark in marks.items()
    ]
    script = _SEND + "\n".join([*lines, "wait"])
    return remote.run(source, "test the network", 'eval "$(cat)"', script.encode())


def _send_from_here(marks: dict[Route, str]) -> str:
    def send(route: Route) -> None:
        with (
            contextlib.suppress(OSError),
            socket.create_connection((route.address, route.port), CONNECT_TIMEOUT_S) as connection,
        ):
            connection.sendall(f"{marks[route]}\n".encode())

    remote.for_each(list(marks), send)
    return ""
