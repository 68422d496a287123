"""Requests to whichever agent answers: addresses in turn, kept connections, reads never in the past.

Every request may be sent twice: reads change nothing, and writes carry an Idempotency-Key.
"""

from __future__ import annotations

import contextlib
import http.client
import os
import socket
import ssl
import urllib.parse
from collections.abc import Callable, Iterator, Mapping

import msgspec

from cube.client import clustertime
from cube.client.causes import cause_of
from cube.client.credentials import Credentials
from cube.client.dialling import dial
from cube.client.errors import ApiProblem, BadAnswer, NoAgent
from cube.client.retries import ReadRetries
from cube.model.parsing.addresses import is_loopback, join_address
from cube.model.units import whole_number
from cube.model.views.answers import ProblemView
from cube.tls import client_context, greet, is_cut_off

PORT_DEFAULT = 7700
ANSWER_BYTES_MAX = 256 << 20  # a thousand tasks are a few MB: what is larger is no agent
WRITTEN_S = 300.0  # for the answer to a long body: it is copied to another node first
ROUNDS = 2  # through all addresses, when a connection broke or an outcome is unknown
# Another agent may well answer these better.
_ELSEWHERE = frozenset(
    {"unavailable", "not_joined", "not_ready", "behind", "overloaded",
     "node_unreachable", "too_many_streams"}
)  # fmt: skip

Query = Mapping[str, str]
# Of an address: a kept connection, a new one that has said nothing yet, or why there is none.
_Reached = http.client.HTTPConnection | socket.socket | OSError


class Answer(msgspec.Struct, frozen=True):
    status: int
    headers: dict[str, str]  # names in lower case
    body: bytes


class Request(msgspec.Struct, frozen=True):
    """`fresh`: a read asks for state no older than what was seen before. `reads`: a POST that does.
    A body in pieces is for pass_on() alone: it can be sent once."""

    method: str
    path: str
    query: dict[str, str] = {}
    body: bytes | Iterator[bytes] | None = None
    headers: dict[str, str] = {}
    fresh: bool = True
    reads: bool = False


class Address(msgspec.Struct, frozen=True):
    """`scheme` empty: not said."""

    scheme: str
    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.scheme}://{join_address(self.host, self.port)}"


def parse_address(text: str) -> Address:
    """`http://host:port`, `https://host:port`, `host:port` or `host`. Raises ValueError."""
    scheme, separator, rest = text.strip().partition("://")
    if not separator:
        scheme, rest = "", text.strip()
    if scheme not in ("", "http", "https"):
        raise ValueError(f"{text!r}: only http:// and https:// are known")
    parts = urllib.parse.urlsplit(f"http://{rest}")
    if not parts.hostname or parts.path.strip("/") or parts.query or parts.username is not None:
        raise ValueError(f"{text!r} is not an address; write http://127.0.0.1:{PORT_DEFAULT}")
    return Address(scheme, parts.hostname, parts.port or PORT_DEFAULT)


class Transport:
    """Not for several threads. `index` is the highest state this client has seen."""

    def __init__(self, addresses: list[str], credentials: Credentials, timeout_s: float) -> None:
        """Raises ValueError for an address or a CA that is none."""
        if not addresses:
            raise ValueError("at least one address is needed")
        self._addresses = [_with_scheme(parse_address(text), credentials) for text in addresses]
        self._credentials = credentials
        self._tls: ssl.SSLContext | None = None
        if any(address.scheme == "https" for address in self._addresses):
            self._tls = _context(credentials)
        self._ca_stamp = _stamp(credentials.ca_file)
        self._timeout_s = timeout_s
        self._kept: dict[Address, http.client.HTTPConnection] = {}
        self.index = 0
        self.has_answered = False
        self.has_quorum: bool | None = None  # as the last answer said; None: none did
        # Called once, when the first answer that tells says that there is none. With `retries`, any one.
        self.on_no_quorum: Callable[[], None] | None = None
        self.retries: ReadRetries | None = None  # with reads that nobody can answer now
        self.ca_ids: tuple[str, ...] = ()  # that the cluster believes, as the last answer said

    def close(self) -> None:
        for connection in self._kept.values():
            connection.close()
        self._kept.clear()

    def send(self, request: Request) -> Answer:
        """The first answer that another agent could not better. Raises ApiProblem, NoAgent."""
        try:
            if self.retries is None or request.method != "GET":
                return self._send(request)
            return self.retries.call(lambda: self._send(request))
        finally:
            self._heed_quorum()

    def _heed_quorum(self) -> None:
        if self.has_quorum is None or self.on_no_quorum is None:
            return
        if self.has_quorum and self.retries is not None:
            return  # it may be lost later
        tell, self.on_no_quorum = self.on_no_quorum, None
        if not self.has_quorum:
            tell()

    def _send(self, request: Request) -> Answer:
        failures: list[tuple[Address, Exception]] = []
        problem: ApiProblem | None = None
        for _ in range(ROUNDS):
            again = False
            for address, reached in self._reach():
                try:
                    answer = self._try(address, reached, request)
                except (OSError, http.client.HTTPException) as error:
                    failures.append((address, error))
                    again = again or _may_pass(error)
                else:
                    self._prefer(address)
                    if answer.status < 400:
                        return answer
                    problem = problem_of(answer)
                    if problem.status == 504:
                        again = True
                    elif problem.code not in _ELSEWHERE:
                        raise problem
            if not again:
                break
        if problem is not None:
            raise problem
        raise self._no_agent(failures)

    @property
    def scheme(self) -> str:
        """Of the agent that answered last."""
        return self._addresses[0].scheme

    @property
    def first(self) -> Address:
        """Who is asked first: the agent that answered last, if any did."""
        return self._addresses[0]

    def _connect(self, address: Address) -> http.client.HTTPConnection:
        if address.scheme == "https":
            stamp = _stamp(self._credentials.ca_file)
            if stamp != self._ca_stamp:  # the cluster's CA may be replaced while a command lasts
                self._ca_stamp = stamp
                with contextlib.suppress(ValueError):
                    self._tls = _context(self._credentials)
            return http.client.HTTPSConnection(
                address.host, address.port, timeout=self._timeout_s, context=self._tls
            )
        return http.client.HTTPConnection(address.host, address.port, timeout=self._timeout_s)

    def _prefer(self, address: Address) -> None:
        """The one that answers is asked first from now on."""
        self.has_answered = True
        if self._addresses[0] != address:
            self._addresses.remove(address)
            self._addresses.insert(0, address)

    def _reach(
        self, *, is_new: bool = False, only: Address | None = None
    ) -> Iterator[tuple[Address, _Reached]]:
        """Each address once, with a connection or why there is none: who is quick before who is slow.
        `is_new`: none that was kept."""
        left = list(self._addresses) if only is None else [only]
        while left:
            kept = None if is_new else self._kept.pop(left[0], None)
            if kept is not None:
                yield left.pop(0), kept
                continue
            dialled = dial([(address.host, address.port) for address in left], self._timeout_s)
            now, rest = dialled.failures, []
            for number, address in enumerate(left):
                if number in now:
                    yield address, now[number]
                elif number != dialled.winner:
                    rest.append(address)
            if dialled.winner is not None:
                assert dialled.connection is not None
                yield left[dialled.winner], dialled.connection
            left = rest

    def _over(self, address: Address, reached: _Reached) -> http.client.HTTPConnection:
        """Raises OSError, also the one that stands for the connection."""
        if isinstance(reached, OSError):
            raise reached
        if isinstance(reached, http.client.HTTPConnection):
            return reached
        connection = self._connect(address)
        connection.sock = reached
        if address.scheme == "https":
            assert self._tls is not None
            connection.sock = greet(self._tls, reached, address.host)
        return connection

    def _no_agent(self, failures: list[tuple[Address, Exception]]) -> NoAgent:
        """With the last cause at each address."""
        has_ca = self._credentials.ca_file is not None
        return NoAgent(
            [
                (str(at), cause_of(e, at.host, at.port, is_tls=at.scheme == "https", has_ca=has_ca))
                for at, e in dict(failures).items()
            ]
        )

    def _try(self, address: Address, reached: _Reached, request: Request) -> Answer:
        """A kept connection may turn out to be closed: that is what the second round is for."""
        connection = self._over(address, reached)
        done = False
        try:
            response = self._ask(connection, request)
            body = response.read(ANSWER_BYTES_MAX + 1)
            if len(body) > ANSWER_BYTES_MAX:
                raise BadAnswer(f"{address} answered more than {ANSWER_BYTES_MAX} bytes")
            check_whole(response)
            answer = Answer(response.status, _headers(response), body)
            self.note_index(answer.headers)
            done = not response.will_close
            return answer
        finally:
            if done:
                self._kept[address] = connection
            else:
                connection.close()

    def _ask(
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
        try:
            connection.request(request.method, target, body=request.body, headers=headers)
        except (BrokenPipeError, ConnectionResetError):
            # The agent may have refused the body before it had all of it: its answer says why.
            if request.body is None or connection.sock is None:
                raise
        return connection.getresponse()

    def note_index(self, headers: Mapping[str, str]) -> None:
        self.index = max(self.index, whole_number(headers.get("x-cube-index", "")) or 0)
        clustertime.hear(headers.get(clustertime.HEADER, ""))
        if "x-cube-quorum" in headers:
            self.has_quorum = headers["x-cube-quorum"] != "no"
        if "x-cube-ca" in headers:
            self.ca_ids = tuple(filter(None, headers["x-cube-ca"].split(",")))

    def open_stream(
        self, request: Request, idle_timeout_s: float | None
    ) -> tuple[http.client.HTTPConnection, http.client.HTTPResponse]:
        """A connection of its own, whose answer is a success and not read yet (101: there is none, and
        the socket speaks what was asked for). The caller closes it. Raises ApiProblem, NoAgent."""
        failures: list[tuple[Address, Exception]] = []
        problem: ApiProblem | None = None
        for address, reached in self._reach(is_new=True):
            connection = None
            try:
                connection = self._over(address, reached)
                response = self._ask(connection, request)
                if response.status in (101, 200):
                    self.note_index(_headers(response))
                    self._prefer(address)
                    self._heed_quorum()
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
            if problem.code not in _ELSEWHERE:
                raise problem
        if problem is not None:
            raise problem
        raise self._no_agent(failures)

    def pass_on(
        self, request: Request, only: Address | None = None
    ) -> tuple[Address, http.client.HTTPConnection, http.client.HTTPResponse]:
        """The answer to a request, whatever it says: not read yet, and the caller closes the connection.
        `only`: no other agent will do. Raises NoAgent; OSError and HTTPException when a body broke off."""
        failures: list[tuple[Address, Exception]] = []
        found: tuple[Address, http.client.HTTPConnection, http.client.HTTPResponse] | None = None
        for address, reached in self._reach(is_new=True, only=only):
            connection = None
            try:
                connection = self._over(address, reached)
                assert connection.sock is not None
                if request.method in ("PATCH", "PUT"):
                    connection.sock.settimeout(WRITTEN_S)
                response = self._ask(connection, request)
            except (OSError, http.client.HTTPException) as error:
                if connection is not None:
                    connection.close()
                    if request.body is not None:
                        raise
                failures.append((address, error))
                continue
            if found is not None:
                found[1].close()
            found = address, connection, response
            # Its disk is full, say: another agent may have room. A body has been sent once and for all.
            if response.status != 503 or request.body is not None:
                self._prefer(address)
                break
        if found is None:
            raise self._no_agent(failures)
        return found


def _with_scheme(address: Address, credentials: Credentials) -> Address:
    """As it was said. Else without encryption only where agents with --insecure are, on loopback, and
    for who has nothing to protect: another program may have taken an agent's port."""
    if address.scheme:
        return address
    is_plain = is_loopback(address.host) and not credentials.are_any
    return Address("http" if is_plain else "https", address.host, address.port)


def check_whole(response: http.client.HTTPResponse) -> None:
    """To be asked once nothing more comes. Raises IncompleteRead when fewer bytes came than were
    announced: http.client lets that pass."""
    if response.length:
        raise http.client.IncompleteRead(b"", response.length)


def random_key() -> str:
    return os.urandom(16).hex()


def problem_of(answer: Answer) -> ApiProblem:
    try:
        return ApiProblem(msgspec.json.decode(answer.body, type=ProblemView))
    except msgspec.MsgspecError:
        text = answer.body[:200].decode(errors="replace")
        view = ProblemView(
            type="about:blank",
            title="Not an answer of an agent",
            status=answer.status,
            detail=f"status {answer.status}: {text}",
            code="not_an_agent",
        )
        return ApiProblem(view)


def _headers(response: http.client.HTTPResponse) -> dict[str, str]:
    return {name.lower(): value for name, value in response.getheaders()}


def _stamp(ca_file: str | None) -> tuple[int, int] | None:
    """Another one once the file has another content."""
    if ca_file is None:
        return None
    try:
        found = os.stat(ca_file)
    except OSError:
        return None
    return found.st_ino, found.st_mtime_ns


def _context(credentials: Credentials) -> ssl.SSLContext:
    """Raises ValueError."""
    ca_file = credentials.ca_file
    try:
        context = client_context(ca_file)
    except (OSError, ssl.SSLError) as error:
        raise ValueError(f"{ca_file} holds no CA certificate ({error})") from None
    if credentials.node_files is not None:
        with contextlib.suppress(OSError, ssl.SSLError):  # without it, a token is asked for
            context.load_cert_chain(*credentials.node_files)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # The cluster's CA vouches for its nodes only, and every node answers everything: which of them
    # it is does not matter, and they are reached under addresses that they do not know of.
    context.check_hostname = ca_file is None
    return context


def _may_pass(error: Exception) -> bool:
    """The same agent may answer in a moment."""
    return is_cut_off(error) or not isinstance(error, ssl.SSLError | ConnectionRefusedError)
