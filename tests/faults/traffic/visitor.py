"""A site visitor outside the cluster, with no knowledge of its hosts."""

import contextlib
import http.client
import ssl
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field

import dns.exception
import dns.message
import dns.query
import dns.rdatatype

from tests.faults.networks import Hosts
from tests.faults.traffic.proxies import UNVERIFIED_TLS

# A silent host never refuses a connection. This leaves time for one repeated SYN (RFC 6298).
CONNECT_TIMEOUT_S = 1.5
ANSWER_TIMEOUT_S = 20.0  # generous, because the machine may be busy
PAUSE_S = 0.05  # between the requests of visiting()


@dataclass(frozen=True)
class Answer:
    address: str
    status: int
    body: str


@dataclass
class Visits:
    """The answers with status 200, and descriptions of all other results."""

    answers: list[Answer] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)


class Visitor:
    """An HTTPS client that opens a new connection for each request.

    It looks `host` up at `name_server` (address and port) and keeps the records until their TTL has
    passed. Without a name server, it always connects to `address`. Like the least forgiving of real
    clients, it stays with one address for as long as the records list it, and never tries another.
    """

    def __init__(
        self,
        network: Hosts,
        host: str,
        *,
        name_server: tuple[str, int] | None = None,
        address: str = "",
        tls: ssl.SSLContext = UNVERIFIED_TLS,
        connect_timeout_s: float = CONNECT_TIMEOUT_S,
    ) -> None:
        self._connect_timeout_s = connect_timeout_s
        self.address = address  # set it to choose among the name's addresses
        self._network, self._host, self._name_server, self._tls = network, host, name_server, tls
        self._records: list[str] = []
        self._expires_at = 0.0

    def addresses(self) -> list[str]:
        """Return the name's IPv4 addresses, sorted. Raise OSError if the name server is silent."""
        if self._name_server is None:
            return [self.address]
        if time.monotonic() >= self._expires_at:
            (server, port), query = self._name_server, dns.message.make_query(self._host, "A")
            try:
                with self._network.outside():
                    reply = dns.query.udp(query, server, ANSWER_TIMEOUT_S, port)
            except dns.exception.DNSException as error:
                raise OSError(f"cannot resolve {self._host}: {error}") from error
            found = [one for one in reply.answer if one.rdtype == dns.rdatatype.A]
            self._records = sorted(str(record) for one in found for record in one)
            self._expires_at = time.monotonic() + min((one.ttl for one in found), default=0)
        return self._records

    def get(self, path: str = "/") -> Answer:
        return self.request("GET", path)

    def request(self, method: str, path: str) -> Answer:
        """Send a request without a body. Raise OSError if no answer arrives."""
        addresses = self.addresses()
        if not addresses:
            raise OSError(f"{self._host} has no address")
        if self.address not in addresses:
            self.address = addresses[0]
        connection = http.client.HTTPConnection(self._host)
        with (
            self._network.dial(self.address, 443, self._connect_timeout_s) as plain,
            contextlib.closing(connection),
        ):
            plain.settimeout(ANSWER_TIMEOUT_S)
            connection.sock = self._tls.wrap_socket(plain, server_hostname=self._host)
            try:
                connection.request(method, path)
                reply = connection.getresponse()
                return Answer(self.address, reply.status, reply.read().decode().strip())
            except http.client.HTTPException as error:
                raise OSError(f"bad answer: {error!r}") from error

    def try_get(self, path: str = "/") -> Answer | None:
        """Return the answer if its status is 200, and None otherwise."""
        try:
            answer = self.get(path)
        except OSError:
            return None
        return answer if answer.status == 200 else None

    @contextlib.contextmanager
    def visiting(self, path: str = "/") -> Iterator[Visits]:
        """Keep requesting the page during the `with` block, and once more at its end."""
        visits, stopped = Visits(), threading.Event()

        def visit() -> None:
            try:
                answer = self.get(path)
            except OSError as error:
                visits.failures.append(f"{time.strftime('%X')} {self.address}: {error!r}")
                return
            if answer.status == 200:
                visits.answers.append(answer)
            else:
                visits.failures.append(f"{time.strftime('%X')} {answer}")

        def keep_visiting() -> None:
            while not stopped.wait(PAUSE_S):
                visit()
            visit()

        thread = threading.Thread(target=keep_visiting)
        thread.start()
        try:
            yield visits
        finally:
            stopped.set()
            thread.join()
