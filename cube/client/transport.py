"""Send requests to the first agent that responds, with connection reuse and monotonic reads.

Any request may be sent twice. That is safe because reads change nothing and writes carry an
Idempotency-Key.
"""

import contextlib
import functools
import http.client
import os
import socket
import ssl
import urllib.parse
from collections.abc import Callable, Iterator, Mapping, Sequence

import msgspec

from cube.client import clustertime
from cube.client.causes import cause_of
from cube.client.credentials import Credentials
from cube.client.errors import ApiProblem, BadAnswer, NoAgent, SshFailed
from cube.client.happy_eyeballs import DialResult, dial
from cube.client.retries import ReadRetries
from cube.model.parsing.addresses import is_loopback, join_address
from cube.model.units import whole_number
from cube.model.views.answers import ProblemView
from cube.tls import client_context, is_cut_off, tls_handshake

PORT_DEFAULT = 7700
# A list of a thousand tasks is only a few MB, so a response over this limit cannot come from an
# agent.
ANSWER_BYTES_MAX = 256 << 20
# Response timeout for uploads. The agent copies an upload to another node before it responds.
UPLOAD_TIMEOUT_S = 300.0
# number of passes through the address list when a connection breaks or a request's outcome is
# unknown
ROUNDS = 2
# After an error with one of these codes, the request may still succeed on another agent.
_FAILOVER_CODES = frozenset(
    {
        "unavailable",
        "not_joined",
        "not_ready",
        "behind",
        "overloaded",
        "node_unreachable",
        "too_many_streams",
    }
)

# The result of reaching an address: a pooled connection, a fresh socket, or the connection error.
_Reached = http.client.HTTPConnection | socket.socket | OSError


class Answer(msgspec.Struct, frozen=True):
    status: int
    headers: dict[str, str]  # header names are in lower case
    body: bytes


class Request(msgspec.Struct, frozen=True):
    """An HTTP request to an agent.

    If `fresh` is True, a read must return state that is at least as new as the state that the
    client has already seen. `reads` marks a POST as read-only. An iterator body can be sent only
    once, so it is allowed only with `forward`.
    """

    method: str
    path: str
    query: dict[str, str] = {}
    body: bytes | Iterator[bytes] | None = None
    headers: dict[str, str] = {}
    fresh: bool = True
    reads: bool = False
    timeout_s: float = 0.0  # for a request that needs more than the transport's timeout


class Address(msgspec.Struct, frozen=True):
    """An agent's address. `scheme` is empty if the user did not specify one.

    `ssh` is the ssh:// URL of an agent behind ssh. `host` and `port` are then as its host sees them.
    """

    scheme: str
    host: str
    port: int
    ssh: str = ""

    def __str__(self) -> str:
        return self.ssh or f"{self.scheme}://{join_address(self.host, self.port)}"


def parse_address(text: str) -> Address:
    """Parse `http://host:port`, `https://host:port`, `host:port`, `host` or `ssh://user@host`.

    Raise ValueError if the text is none of these.
    """
    scheme, separator, rest = text.strip().partition("://")
    if separator and scheme == "ssh":
        from cube.client.ssh import parse_destination  # other commands need not load it

        destination = parse_destination(text)
        return Address("https", *destination.api, destination.url)
    if not separator:
        scheme = ""
        rest = text.strip()
    if scheme not in ("", "http", "https"):
        raise ValueError(f"{text!r}: only http://, https:// and ssh:// are supported")
    parts = urllib.parse.urlsplit(f"http://{rest}")
    if not parts.hostname or parts.path.strip("/") or parts.query or parts.username is not None:
        raise ValueError(
            f"{text!r} is not a valid address; expected a URL such as http://127.0.0.1:{PORT_DEFAULT}"
        )
    return Address(scheme, parts.hostname, parts.port or PORT_DEFAULT)


class Transport:
    """An HTTP transport with failover between agents. It is not thread-safe.

    `index` is the highest state index that this client has seen.
    """

    def __init__(self, addresses: list[str], credentials: Credentials, timeout_s: float) -> None:
        """Initialize the transport, and raise ValueError if an address or the CA is invalid."""
        if not addresses:
            raise ValueError("at least one address is required")
        self._addresses = [_with_scheme(parse_address(text), credentials) for text in addresses]
        if any(at.ssh for at in self._addresses) and any(
            at.scheme == "http" for at in self._addresses
        ):
            raise ValueError("ssh:// and http:// addresses cannot be mixed")
        self._credentials = credentials
        self._tls: ssl.SSLContext | None = None
        if any(address.scheme == "https" for address in self._addresses):
            self._tls = _context(credentials)
        self._ca_stamp = _stamp(credentials.ca_file)
        self._timeout_s = timeout_s
        self._pool: dict[Address, http.client.HTTPConnection] = {}
        self.index = 0
        self.has_answered = False
        # whether the cluster had a quorum at the last response; None if unknown
        self.has_quorum: bool | None = None
        # Callback that runs at most once, if the first response with a quorum status reports that
        # the cluster has no quorum. If `retries` is set, later responses can also trigger the
        # callback.
        self.on_no_quorum: Callable[[], None] | None = None
        self.retries: ReadRetries | None = None  # retry policy for reads during an outage
        # ids of the CAs that the cluster trusts, from the last response
        self.ca_ids: tuple[str, ...] = ()

    def close(self) -> None:
        for connection in self._pool.values():
            connection.close()
        self._pool.clear()

    def send(self, request: Request) -> Answer:
        """Send a request and return the response, failing over to other agents if that may help.

        May raise ApiProblem or NoAgent.
        """
        try:
            if self.retries is None or request.method != "GET":
                return self._send(request)
            return self.retries.call(lambda: self._send(request))
        finally:
            self._check_quorum()

    def _check_quorum(self) -> None:
        if self.has_quorum is None or self.on_no_quorum is None:
            return
        if self.has_quorum and self.retries is not None:
            return  # keep the callback, since the quorum may be lost later
        callback, self.on_no_quorum = self.on_no_quorum, None
        if not self.has_quorum:
            callback()

    def _send(self, request: Request) -> Answer:
        failures: list[tuple[Address, Exception]] = []
        problem: ApiProblem | None = None
        for _ in range(ROUNDS):
            should_retry = False
            for address, reached in self._reach():
                try:
                    answer = self._try(address, reached, request)
                except (OSError, http.client.HTTPException) as error:
                    failures.append((address, error))
                    should_retry = should_retry or _is_transient(error)
                else:
                    self._prefer(address)
                    if answer.status < 400:
                        return answer
                    problem = problem_of(answer)
                    if problem.status == 504:
                        should_retry = True
                    elif problem.code not in _FAILOVER_CODES:
                        raise problem
            if not should_retry:
                break
        if problem is not None:
            raise problem
        raise self._no_agent(failures)

    @property
    def scheme(self) -> str:
        """Return the URL scheme of the agent that responded most recently."""
        return self._addresses[0].scheme

    @property
    def first(self) -> Address:
        """Return the address to try first, preferring the one that responded most recently."""
        return self._addresses[0]

    @property
    def addresses(self) -> tuple[Address, ...]:
        return tuple(self._addresses)

    def _current_tls(self) -> ssl.SSLContext:
        stamp = _stamp(self._credentials.ca_file)
        if stamp != self._ca_stamp:  # The cluster's CA may be rotated while a command runs.
            self._ca_stamp = stamp
            with contextlib.suppress(ValueError):
                self._tls = _context(self._credentials)
        assert self._tls is not None
        return self._tls

    def _connect(self, address: Address) -> http.client.HTTPConnection:
        if address.scheme == "https":
            return http.client.HTTPSConnection(
                address.host, address.port, timeout=self._timeout_s, context=self._current_tls()
            )
        return http.client.HTTPConnection(address.host, address.port, timeout=self._timeout_s)

    def _prefer(self, address: Address) -> None:
        """Move the address that responded to the front of the list."""
        self.has_answered = True
        if self._addresses[0] != address:
            self._addresses.remove(address)
            self._addresses.insert(0, address)

    def _reach(
        self, *, is_new: bool = False, only: Address | None = None
    ) -> Iterator[tuple[Address, _Reached]]:
        """Yield each address with its connection or connection error, in order of completion.

        Each address is yielded once. If `is_new` is True, pooled connections are not used.
        """
        remaining = list(self._addresses) if only is None else [only]
        while remaining:
            pooled = None if is_new else self._pool.pop(remaining[0], None)
            if pooled is not None:
                yield remaining.pop(0), pooled
                continue
            dialled = dial_agents(remaining, self._current_tls, self._timeout_s)
            errors = dialled.failures
            rest = []
            for number, address in enumerate(remaining):
                if number in errors:
                    yield address, errors[number]
                elif number != dialled.winner:
                    rest.append(address)
            if dialled.winner is not None:
                assert dialled.connection is not None
                yield remaining[dialled.winner], dialled.connection
            remaining = rest

    def _connection_for(self, address: Address, reached: _Reached) -> http.client.HTTPConnection:
        """Convert a result from `_reach` to an HTTP connection, or raise it if it is an OSError."""
        if isinstance(reached, OSError):
            raise reached
        if isinstance(reached, http.client.HTTPConnection):
            return reached
        connection = self._connect(address)
        connection.sock = reached
        if address.scheme == "https" and not isinstance(reached, ssl.SSLSocket):
            connection.sock = tls_handshake(self._current_tls(), reached, address.host)
        return connection

    def _no_agent(self, failures: list[tuple[Address, Exception]]) -> NoAgent:
        """Return a NoAgent error that lists the most recent failure for each address."""
        has_ca = self._credentials.ca_file is not None
        causes = []
        for at, error in dict(failures).items():
            is_tls = at.scheme == "https"
            is_direct = not at.ssh
            cause = cause_of(
                error, at.host, at.port, is_tls=is_tls, has_ca=has_ca, is_direct=is_direct
            )
            causes.append((str(at), cause))
        return NoAgent(causes)

    def _try(self, address: Address, reached: _Reached, request: Request) -> Answer:
        """Send a request to one address and read the whole response.

        If a pooled connection turns out to be closed, the request is retried on the caller's second
        pass through the addresses.
        """
        connection = self._connection_for(address, reached)
        done = False
        try:
            response = self._issue_request(connection, request)
            body = response.read(ANSWER_BYTES_MAX + 1)
            if len(body) > ANSWER_BYTES_MAX:
                raise BadAnswer(f"{address} sent more than {ANSWER_BYTES_MAX} bytes")
            check_complete(response)
            answer = Answer(response.status, _headers(response), body)
            self.note_index(answer.headers)
            done = not response.will_close
            return answer
        finally:
            if done:
                self._pool[address] = connection
            else:
                connection.close()

    def _issue_request(
        self, connection: http.client.HTTPConnection, request: Request
    ) -> http.client.HTTPResponse:
        query = dict(request.query)
        is_read = request.method == "GET" or request.reads
        if request.fresh and is_read and self.index:
            query["min_index"] = str(self.index)
        target = request.path + (f"?{urllib.parse.urlencode(query)}" if query else "")
        headers = {"Accept": "application/json", **request.headers}
        is_safe = isinstance(connection, http.client.HTTPSConnection)
        if self._credentials.token and (is_safe or not self._credentials.is_found):
            headers["Authorization"] = f"Bearer {self._credentials.token}"
        if request.timeout_s and connection.sock is not None:
            connection.sock.settimeout(request.timeout_s)
        try:
            connection.request(request.method, target, body=request.body, headers=headers)
        except BrokenPipeError, ConnectionResetError:
            # The agent may have rejected the request before receiving the whole body, so read the
            # response to find out why.
            if request.body is None or connection.sock is None:
                raise
        return connection.getresponse()

    def note_index(self, headers: Mapping[str, str]) -> None:
        self.index = max(self.index, whole_number(headers.get("x-cube-index", "")) or 0)
        clustertime.update_clock_offset(headers.get(clustertime.HEADER, ""))
        if "x-cube-quorum" in headers:
            self.has_quorum = headers["x-cube-quorum"] != "no"
        if "x-cube-ca" in headers:
            self.ca_ids = tuple(filter(None, headers["x-cube-ca"].split(",")))

    def open_stream(
        self, request: Request, idle_timeout_s: float | None
    ) -> tuple[http.client.HTTPConnection, http.client.HTTPResponse]:
        """Send a request on a dedicated connection, and return the connection and the response.

        The response has a success status, and its body has not been read. With status 101 there is
        no body, and the socket has switched protocols. The caller must close the connection. May
        raise ApiProblem or NoAgent.
        """
        failures: list[tuple[Address, Exception]] = []
        problem: ApiProblem | None = None
        for address, reached in self._reach(is_new=True):
            connection = None
            try:
                connection = self._connection_for(address, reached)
                response = self._issue_request(connection, request)
                if response.status in (101, 200):
                    self.note_index(_headers(response))
                    self._prefer(address)
                    self._check_quorum()
                    if connection.sock is not None:
                        connection.sock.settimeout(idle_timeout_s)
                    return connection, response
                answer = Answer(
                    response.status, _headers(response), response.read(ANSWER_BYTES_MAX)
                )
            except (OSError, http.client.HTTPException) as error:
                if connection is not None:
                    connection.close()
                failures.append((address, error))
                continue
            connection.close()
            problem = problem_of(answer)
            if problem.code not in _FAILOVER_CODES:
                raise problem
        if problem is not None:
            raise problem
        raise self._no_agent(failures)

    def forward(
        self, request: Request, only: Address | None = None
    ) -> tuple[Address, http.client.HTTPConnection, http.client.HTTPResponse]:
        """Forward a request, and return the address, the connection and the unread response.

        The response is returned regardless of its status. The caller must close the connection. If
        `only` is given, no other agent is tried. Raise NoAgent if no agent is reachable, and
        OSError or HTTPException if sending a body fails.
        """
        failures: list[tuple[Address, Exception]] = []
        result: tuple[Address, http.client.HTTPConnection, http.client.HTTPResponse] | None = None
        for address, reached in self._reach(is_new=True, only=only):
            connection = None
            try:
                connection = self._connection_for(address, reached)
                assert connection.sock is not None
                if request.method in ("PATCH", "PUT"):
                    connection.sock.settimeout(UPLOAD_TIMEOUT_S)
                response = self._issue_request(connection, request)
            except (OSError, http.client.HTTPException) as error:
                if connection is not None:
                    connection.close()
                    if request.body is not None:
                        raise
                failures.append((address, error))
                continue
            except BaseException:  # the body's iterator has failed, and the agent must notice
                if connection is not None:
                    connection.close()
                raise
            if result is not None:
                result[1].close()
            result = address, connection, response
            # After a 503 response (e.g. for a full disk), another agent might succeed, but a
            # request body cannot be sent twice.
            if response.status != 503 or request.body is not None:
                self._prefer(address)
                break
        if result is None:
            raise self._no_agent(failures)
        return result


def dial_agents(
    addresses: Sequence[Address], tls: Callable[[], ssl.SSLContext], timeout_s: float
) -> DialResult:
    """Connect to the first address that accepts. If any uses ssh, this includes the handshake."""
    if not any(address.ssh for address in addresses):
        return dial([(address.host, address.port) for address in addresses], timeout_s)
    from cube.client.ssh_dialling import dial_any

    return dial_any(addresses, functools.partial(tls_handshake, tls()), timeout_s)


def _with_scheme(address: Address, credentials: Credentials) -> Address:
    """Return the address, adding a default scheme if it has none.

    Plain HTTP is the default only for loopback addresses, where --insecure agents run. Even then,
    HTTPS is used if there are credentials, because another program may have taken the agent's port.
    """
    if address.scheme:
        return address
    is_plain = is_loopback(address.host) and not credentials.has_any
    return Address("http" if is_plain else "https", address.host, address.port)


def check_complete(response: http.client.HTTPResponse) -> None:
    """Raise IncompleteRead if a fully read response body was shorter than its declared length.

    http.client does not check this itself.
    """
    if response.length:
        raise http.client.IncompleteRead(b"", response.length)


def random_key() -> str:
    return os.urandom(16).hex()


def problem_of(response: Answer) -> ApiProblem:
    try:
        return ApiProblem(msgspec.json.decode(response.body, type=ProblemView))
    except msgspec.MsgspecError:
        text = response.body[:200].decode(errors="replace")
        view = ProblemView(
            type="about:blank",
            title="Response is not from an agent",
            status=response.status,
            detail=f"status {response.status}: {text}",
            code="not_an_agent",
        )
        return ApiProblem(view)


def _headers(response: http.client.HTTPResponse) -> dict[str, str]:
    return {name.lower(): value for name, value in response.getheaders()}


def _stamp(ca_file: str | None) -> tuple[int, int] | None:
    """Return a value that changes whenever the CA file changes."""
    if ca_file is None:
        return None
    try:
        found = os.stat(ca_file)
    except OSError:
        return None
    return found.st_ino, found.st_mtime_ns


def _context(credentials: Credentials) -> ssl.SSLContext:
    """Create the TLS context for the credentials. Raise ValueError if the CA file is invalid."""
    ca_file = credentials.ca_file
    try:
        context = client_context(ca_file)
    except (OSError, ssl.SSLError) as error:
        raise ValueError(f"{ca_file} does not contain a CA certificate ({error})") from None
    if credentials.node_files is not None:
        # Ignore errors. If the node certificate cannot be loaded, the agent will ask for a token
        # instead.
        with contextlib.suppress(OSError, ssl.SSLError):
            context.load_cert_chain(*credentials.node_files)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # The cluster's CA issues certificates only to its nodes, and any node can serve any request, so
    # the host name does not matter. A node may also be reached at an address that it does not know
    # about.
    context.check_hostname = ca_file is None
    return context


def _is_transient(error: Exception) -> bool:
    """Return True if the error is transient, meaning that a retry on the same agent may succeed."""
    return is_cut_off(error) or not isinstance(
        error, ssl.SSLError | ConnectionRefusedError | SshFailed
    )
