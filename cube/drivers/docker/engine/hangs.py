"""Tell one container that hangs from an engine that hangs, and keep requests away from it.

The engine locks a container while it starts a command there, and the container can make that take
forever, for example with a FIFO as its /etc/passwd. Every request about it then hangs, but the
engine's list of containers needs no lock. A container therefore counts as hung if a quick request
times out while the list responds. Further requests about it fail at once, so that they use up no
threads. One request stays open, and its response ends the hang.
"""

import contextlib
import logging
import re
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import docker
import requests

from cube.drivers.docker.engine.failures import ENGINE_ERRORS
from cube.drivers.docker.engine.settings import DockerSettings
from cube.model.diagnostics.refusals import CONTAINER_HUNG
from cube.model.errors import DriverFailed

log = logging.getLogger(__name__)

# The engine never forgets a request that hangs, so the open one is rarely repeated.
WATCH_S = 600.0
_PATH = re.compile(r"/v[\d.]+/(containers|exec|images)/([^/?]+)/?([^?]*)")
_QUICK_ACTIONS = frozenset({"json", "top", "kill", "unpause", "exec"})

Send = Callable[..., requests.Response]


@dataclass(frozen=True)
class Hang:
    """A container or an exec that hangs. `listed` is the container's item in the engine's list."""

    listed: Mapping[str, Any]
    since_s: float = field(default_factory=time.monotonic)


class ContainerHung(DriverFailed):
    """The failure of a request about a container that hangs in an engine that otherwise works."""

    def __init__(self, hang: Hang) -> None:
        name = f"container {hang.listed['Id'][:12]}" if hang.listed else "a command's container"
        super().__init__(
            CONTAINER_HUNG,
            f"{name} hangs in Docker, which can happen if the host is overloaded, or if "
            "/etc/passwd or /etc/group is a FIFO; "
            "restart the task, or restart Docker if the task does not stop",
            transient=True,
        )
        self.listed = hang.listed
        self.hung_s = time.monotonic() - hang.since_s


class Hangs:
    """The hung containers of one engine, each with one waiting thread. Any thread may use it."""

    def __init__(self, settings: DockerSettings) -> None:
        self._settings = settings
        self._hangs: dict[str, Hang] = {}  # by every name and id that a request may use
        self._lock = threading.Lock()
        self.on_over: Callable[[], None] = lambda: None  # called on any thread

    def check(self, reference: str) -> None:
        """Raise ContainerHung if the container with this name or id is known to hang."""
        if hang := self._hangs.get(reference):
            raise ContainerHung(hang)

    def refuse_execs(self, container_id: str, exec_id: str) -> None:
        """Refuse new execs in the container for as long as this one hangs.

        In newer engines only the exec hangs, and the container still responds.
        """
        with self._lock:
            if hang := self._hangs.get(exec_id):
                self._hangs[f"{container_id}/exec"] = hang

    def send(
        self,
        client: docker.APIClient,
        send: Send,
        request: requests.PreparedRequest,
        **options: Any,
    ) -> requests.Response:
        """Send one of the client's requests with `send`, or raise ContainerHung."""
        if not (match := _PATH.match(request.path_url)):
            return send(request, **options)
        kind, reference, action = match.groups()
        if kind == "images":
            if request.method == "DELETE":  # engine 20.10 locks every container for this
                self._check_all()
            return send(request, **options)
        self.check(reference)
        self.check(f"{reference}/{action}")
        quick_s = self._settings.quick_timeout_ms / 1000
        limit_s = options.get("timeout") or 0
        if action not in _QUICK_ACTIONS or limit_s <= quick_s:
            return send(request, **options)
        try:
            return send(request, **options | {"timeout": quick_s})
        except requests.ReadTimeout:
            self._examine(client, send, kind, reference)
            if request.method != "GET":
                raise
        return send(request, **options | {"timeout": limit_s - quick_s})  # the engine is slow

    def _check_all(self) -> None:
        for hang in list(self._hangs.values()):
            if hang.listed:
                raise ContainerHung(hang)

    def _examine(self, client: docker.APIClient, send: Send, kind: str, reference: str) -> None:
        """Record the hang and raise ContainerHung, unless the engine's list is slow too."""
        self.check(reference)
        api = f"{client.base_url}/v{client.api_version}"
        timeout_s = self._settings.ping_timeout_ms / 1000
        try:
            response = client.get(f"{api}/containers/json?all=1", timeout=timeout_s)
            response.raise_for_status()
        except ENGINE_ERRORS:
            return
        listed: Mapping[str, Any]
        listed = next((one for one in response.json() if reference in _references(one)), {})
        if not listed and kind == "containers":
            return
        hang = Hang(listed)
        with self._lock:
            self.check(reference)
            self._hangs |= dict.fromkeys(_references(listed) if listed else [reference], hang)
        log.warning("docker_container_hung %s=%s", kind, listed.get("Id", reference)[:12])
        request = client.prepare_request(requests.Request("GET", f"{api}/{kind}/{reference}/json"))
        threading.Thread(
            target=self._watch, args=(send, request, hang), name="docker-hang", daemon=True
        ).start()
        raise ContainerHung(hang)

    def _watch(self, send: Send, request: requests.PreparedRequest, hang: Hang) -> None:
        """Forget the hang once the engine responds, or has been stopped."""
        with contextlib.suppress(*ENGINE_ERRORS):
            while True:
                with contextlib.suppress(requests.ReadTimeout):
                    send(request, timeout=WATCH_S)
                    break
        with self._lock:
            self._hangs = {name: one for name, one in self._hangs.items() if one is not hang}
        self.on_over()


def _references(listed: Mapping[str, Any]) -> list[str]:
    return [listed["Id"], *(name.removeprefix("/") for name in listed.get("Names") or ())]
