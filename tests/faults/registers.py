"""Clients that use jobs as registers, recording each operation and the API's response.

The jobs have a count of 0, so they run nothing. A job's `meta.value` is the register's value, and
the job's version is the register's version. Writes carry an Idempotency-Key and are sometimes
retried on another node with the same key. Some writes are conditional on a version (If-Match).
Reads use ?consistent=1. Between those operations, clients make local reads with ?min_index=. A
local read must never return an older state than the client has already seen.
"""

import http.client
import itertools
import json
import random
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from tests.e2e.harness import Connection, Json
from tests.faults.cluster import Agent, FaultCluster
from tests.faults.lincheck import Action, Operation, Read, Refused, Register, Unknown, Write

CLIENTS = 8
ATTEMPT_S = 2.0  # timeout before trying another node
RESEND_PROBABILITY = 0.1  # fraction of acknowledged writes to resend with the same idempotency key
PAUSE_S_MAX = 0.04  # pause between a client's operations, to leave CPU for the agents
# The HTTP error statuses that are acceptable during a fault.
_NOT_DONE, _UNKNOWN = 503, 504


def job(key: str, value: str, padding: int = 0) -> bytes:
    group = {
        "env": {"PADDING": "x" * padding},
        "count": 0,
        "driver": "process",
        "command": ["true"],
        "resources": {"cpu": 0.01, "memory": "4MiB"},
    }
    return json.dumps(
        {"name": key, "type": "service", "meta": {"value": value}, "groups": {"g": group}}
    ).encode()


def register(status: int, body: Json) -> Register:
    """Return the register state described by the response to a job GET request."""
    if status == 404:
        return Register()
    return Register(body["version"], body["spec"]["meta"]["value"])


class NotDone(Exception):
    """The exception raised when a request definitely had no effect."""


class Lost(Exception):
    """The exception raised when a request may have taken effect or may still take effect."""


class Unexpected(Exception):
    """The exception raised when no injected fault can explain a response."""


@dataclass(eq=False)
class Client(threading.Thread):
    """A thread that performs random reads and writes on the registers.

    If `pinned` is set to an agent, the client talks only to that agent. This checks that a
    partitioned agent never gives wrong answers.
    """

    number: int
    agents: Callable[[], list[Agent]]
    keys: list[str]
    seed: int
    pinned: Agent | None = None
    history: list[Operation] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    wrong: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        super().__init__(name=f"client-{self.number}", daemon=True)
        self._rng = random.Random(f"{self.seed}/{self.number}")
        self._values = (f"{self.number}.{count}" for count in itertools.count())
        self._stopped = threading.Event()
        self._at = self.pinned or self._rng.choice(self.agents())
        self._connection: Connection | None = None
        self._seen: dict[str, int] = {}  # highest version seen, by key
        self._index = 0  # highest log index seen

    def finish(self) -> None:
        self._stopped.set()

    def run(self) -> None:
        try:
            while not self._stopped.is_set():
                key = self._rng.choice(self.keys)
                draw = self._rng.random()
                # A client that is pinned to one node reads more often, because its writes may block
                # for a long time.
                if draw < (0.5 if self.pinned else 0.35):
                    self._read(key)
                elif draw < (0.6 if self.pinned else 0.5):
                    self._read_local(key)
                elif draw < (0.8 if self.pinned else 0.75):
                    self._write(key, None)
                else:
                    self._write(key, self._seen.get(key, 0))
                self._stopped.wait(self._rng.uniform(0, PAUSE_S_MAX))
        except Exception as error:  # noqa: BLE001 - the joining thread reports it
            self.wrong.append(f"client {self.number}: {error!r}")
        finally:
            self._disconnect()

    # Register operations

    def _read(self, key: str) -> None:
        call = time.monotonic()
        try:
            status, body = self._ask("GET", f"/v1/jobs/{key}?consistent=1", None, {})
        except NotDone, Lost:
            self.counts["unread"] += 1
            return
        found = register(status, body)
        self._record(key, Read(found), call)
        self._seen[key] = found.version

    def _read_local(self, key: str) -> None:
        """Read the key locally and check that the result is not older than a version seen earlier."""
        known = self._seen.get(key, 0)
        path = f"/v1/jobs/{key}?min_index={self._index}"
        try:
            status, body = self._ask("GET", path, None, {})
        except NotDone, Lost:
            return
        self.counts["session"] += 1
        found = register(status, body)
        if found.version < known:
            self.wrong.append(
                f"client {self.number} at {self._at.name}: {path} answered {found}, version {known} "
                "had been seen"
            )
        self._seen[key] = max(known, found.version)

    def _write(self, key: str, expected: int | None) -> None:
        value = next(self._values)
        headers = {
            "Content-Type": "application/json",
            "Idempotency-Key": f"{self.seed}-{key}-{value}",
        }
        if expected == 0:
            headers["If-None-Match"] = "*"
        elif expected is not None:
            headers["If-Match"] = f'"{expected}"'
        call = time.monotonic()
        tries = 1 if self.pinned else self._rng.choice([1, 4])
        action: Action = Unknown(value, expected)
        is_lost = False
        for _ in range(tries):
            try:
                status, body = self._ask("POST", "/v1/jobs", job(key, value), headers)
            except NotDone:
                continue
            except Lost:
                is_lost = True
                continue
            if status == 412:
                assert expected is not None
                action = Refused(expected)
            else:
                action = Write(value, body["version"], expected)
                self._seen[key] = body["version"]
            break
        else:
            if not is_lost:
                self.counts["not done"] += 1
                return
        self._record(key, action, call)
        if isinstance(action, Write) and self._rng.random() < RESEND_PROBABILITY:
            self._write_again(key, headers, action)

    def _write_again(self, key: str, headers: Json, done: Write) -> None:
        """Resend an acknowledged write with the same idempotency key and expect the same result."""
        try:
            status, body = self._ask("POST", "/v1/jobs", job(key, done.value), headers)
        except NotDone, Lost:
            return
        self.counts["again"] += 1
        if status == 412 or body["version"] != done.version:
            self.wrong.append(
                f"client {self.number} at {self._at.name}: {done} was answered {status} {body} when "
                "asked again with its key"
            )

    def _record(self, key: str, action: Action, call: float) -> None:
        self.history.append(Operation(self.number, key, action, call, time.monotonic()))
        self.counts[type(action).__name__.lower()] += 1

    # Request handling

    def _ask(self, method: str, path: str, body: bytes | None, headers: Json) -> tuple[int, Json]:
        """Send one request and return its status and body.

        On failure, switch to another node and raise NotDone or Lost. Raise Unexpected for a
        response that no fault explains.
        """
        connection, self._connection = self._connection, None
        try:
            if connection is None:
                connection = self._at.connection(ATTEMPT_S)
                connection.connect()
        except OSError as error:
            self._switch_node()
            raise NotDone(str(error)) from None
        try:
            status, answer, sent = connection.ask(method, path, body, headers)
        except (OSError, http.client.HTTPException, ValueError) as error:
            connection.close()
            self._switch_node()
            raise Lost(str(error)) from None
        self._connection = connection
        if status in (_NOT_DONE, _UNKNOWN):
            self._switch_node()
            raise (NotDone if status == _NOT_DONE else Lost)(answer.get("detail", ""))
        allowed = (200, 404) if method == "GET" else (200, 201, 412)
        if status not in allowed:
            raise Unexpected(f"{method} {path} at {self._at.name}: {status} {answer}")
        self._index = max(self._index, int(sent["X-Cube-Index"]))
        return status, answer

    def _switch_node(self) -> None:
        self._disconnect()
        agents = self.agents()
        if self.pinned is None and agents:
            self._at = self._rng.choice(agents)
        self._stopped.wait(0.05)  # avoid a busy loop when requests fail immediately

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


class Workload:
    """A set of clients that operate on `keys` between start() and stop().

    There are CLIENTS clients. Half of them switch nodes on failure, and the rest are each pinned to
    one node. With `members_change`, no client is pinned, and all clients choose among the running
    nodes.
    """

    def __init__(
        self, cluster: FaultCluster, keys: list[str], seed: int, *, members_change: bool = False
    ) -> None:
        agents = list(cluster.agents)
        choose = cluster.running if members_change else lambda: agents
        self._clients = []
        for number in range(CLIENTS):
            is_pinned = number % 2 and not members_change
            pinned = agents[number // 2 % len(agents)] if is_pinned else None
            self._clients.append(Client(number, choose, keys, seed, pinned))

    def start(self) -> None:
        for client in self._clients:
            client.start()

    def stop(self) -> None:
        for client in self._clients:
            client.finish()
        for client in self._clients:
            client.join()

    @property
    def history(self) -> list[Operation]:
        return [operation for client in self._clients for operation in list(client.history)]

    @property
    def counts(self) -> Counter[str]:
        return sum((client.counts for client in self._clients), Counter())

    @property
    def wrong(self) -> list[str]:
        return [what for client in self._clients for what in client.wrong]

    def acknowledged(self) -> int:
        return self.counts["write"]
