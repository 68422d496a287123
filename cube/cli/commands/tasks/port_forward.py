"""The `cube port-forward` command, which makes a task's ports available on this machine."""

import contextlib
import errno
import json
import re
import socket
import threading
import time
from typing import NamedTuple

import click

from cube.cli.context import Settings, command
from cube.cli.errors import to_command_error
from cube.cli.exits import CONFLICT, USAGE, CommandError
from cube.cli.job_state import spelling_of
from cube.cli.names import find_group, job_of, names_group
from cube.cli.output import note, out
from cube.client.client import Client
from cube.client.port_forward import PortForwarder, listen
from cube.model.parsing.addresses import PORT_MAX

ANSWER_TIMEOUT_S = 15.0  # after this long, a connection tries the next agent
REPEAT_S = 10.0  # the same failure is printed at most this often
_PORTS = re.compile(r"(?:(\d{0,9}):)?(\d{1,9}|[A-Za-z_][\w-]*)", re.ASCII)


class Ports(NamedTuple):
    """A port mapping. `local` is 0 for any free port, and None for the task's port number."""

    local: int | None
    remote: str


@command("port-forward")
@click.argument("name", metavar="JOB/GROUP")
@click.argument("texts", metavar="[LOCAL:]REMOTE...", nargs=-1, required=True)
def port_forward(settings: Settings, name: str, texts: tuple[str, ...]) -> int:
    """Forward local ports to one of a group's tasks until interrupted.

    REMOTE is any TCP port of the task, published or not, or the name of a port. LOCAL is a port on
    the loopback address; it defaults to REMOTE, and 0 picks a free one. New connections follow the
    group when its task is replaced. You can also name one task, or a job with only one group.
    """
    wanted = [parse_ports(text) for text in texts]
    client = settings.client
    target = _target_of(client, name, texts)
    with contextlib.ExitStack() as stack:
        remote_ports: dict[socket.socket, str] = {}
        lines = []
        task = ""
        for ports in wanted:
            task, number = _check(client, target, ports.remote)
            local = number if ports.local is None else ports.local
            listeners = _listen(local, name, ports.remote)
            for listener in listeners:
                remote_ports[stack.enter_context(listener)] = ports.remote
            address = f"127.0.0.1:{listeners[0].getsockname()[1]}"
            if settings.output == "json":
                lines.append(json.dumps({"address": address, "task": task, "port": number}))
            else:
                lines.append(f"forwarding {address} to {task}:{number}")
        settings.remember()  # learn the other nodes now, while this one responds
        out("\n".join(lines))
        progress = _Progress(task)
        forwarder = PortForwarder(
            lambda: settings.another_client(ANSWER_TIMEOUT_S),
            target,
            progress.on_task,
            progress.on_error,
        )
        raise forwarder.serve(remote_ports)


def parse_ports(text: str) -> Ports:
    """Parse `[LOCAL:]REMOTE`, or raise CommandError."""
    found = _PORTS.fullmatch(text)
    if found is None:
        raise CommandError(
            USAGE, f"expected [LOCAL:]REMOTE, got {text!r}", hint="5432, or 15432:5432"
        )
    local = None if found[1] is None else int(found[1] or 0)
    remote = found[2]
    if (local or 0) > PORT_MAX or (remote.isdigit() and not 0 < int(remote) <= PORT_MAX):
        raise CommandError(USAGE, f"{text}: a port must be a number from 1 to {PORT_MAX}")
    return Ports(local, remote)


def _target_of(client: Client, name: str, texts: tuple[str, ...]) -> str:
    """Return JOB.GROUP or the name of a task. Unlike an id, both outlive a replacement."""
    if names_group(name):
        job, group = find_group(client, name)
        return f"{job.name}.{group}"
    job_name, task_id = job_of(client, name)
    if task_id is not None:
        return client.task(task_id).name
    job = client.job(job_name)
    groups = list(job.groups)
    if len(groups) > 1:
        raise CommandError(
            USAGE,
            f"{job_name} has {len(groups)} {spelling_of(job).group_noun}s; choose one",
            ", ".join(groups),
            f"cube port-forward {job_name}/{groups[0]} {' '.join(texts)}",
        )
    return f"{job_name}.{groups[0]}"


def _check(client: Client, target: str, port: str) -> tuple[str, int]:
    """Return the task and the port number that a connection would reach now.

    No connection is made, because some servers, such as debuggers, accept only one.
    """
    with contextlib.closing(client.tunnel(target, port, is_dry_run=True)) as tunnel:
        return tunnel.task, tunnel.port


def _listen(port: int, name: str, remote: str) -> list[socket.socket]:
    try:
        return listen(port)
    except OSError as error:
        is_taken = error.errno == errno.EADDRINUSE
        why = {
            errno.EADDRINUSE: "the port is already in use",
            errno.EACCES: "only root may use this port",
        }
        raise CommandError(
            CONFLICT if is_taken else USAGE,
            f"cannot listen on local port {port}",
            why.get(error.errno or 0, str(error)),
            f"cube port-forward {name} 0:{remote}    picks a free port",
        ) from None


class _Progress:
    """A printer for changes of the task and for failures. Any thread may use it."""

    def __init__(self, task: str) -> None:
        self._lock = threading.Lock()
        self._task = task
        self._failure = ""
        self._failed_at = 0.0

    def on_task(self, task: str) -> None:
        with self._lock:
            if task != self._task:
                note(f"new connections go to {task}")
            self._task = task

    def on_error(self, error: Exception) -> None:
        known = to_command_error(error)
        text = str(error) if known is None else known.what
        with self._lock:
            if text != self._failure or time.monotonic() - self._failed_at >= REPEAT_S:
                self._failure = text
                self._failed_at = time.monotonic()
                note(f"cube: {text}")
