"""Forward DNS queries to upstream servers, skipping those that are silent or failing."""

import asyncio
import logging
from collections.abc import Sequence

from cube.model.errors import Unavailable
from cube.network.core import dns
from cube.network.core.dns import Code
from cube.network.core.dns_interface import NameServer

UPSTREAMS_MAX = 3  # like other resolvers, try at most three servers
# How long a server is given before the next one is queried as well. musl gives up after two
# seconds, and the third server's reply must arrive before then.
HEAD_START_S = 0.8
PENALTY_S = 30.0  # how long a server that did not respond is queried last
PENALTIES_MAX = 4096
LINGERING_MAX = 64  # maximum number of queries that stay open after their client has its reply

_FAILURES = (Code.FAILED, Code.NOT_IMPLEMENTED, Code.REFUSED)

_log = logging.getLogger(__name__)


class Upstreams:
    """A DNS client that remembers which servers did not respond.

    Each job has its own record, because a job can make any server look silent by asking for a name
    whose servers are slow. A server that reports a failure promptly keeps its place: skipping it
    costs no time, and it may be the only one that knows private names.
    """

    def __init__(self, server: NameServer) -> None:
        self._server = server
        self._last_until_s: dict[tuple[str, str], float] = {}  # by job and server, oldest first
        self._lingering: set[asyncio.Task[bytes | None]] = set()

    async def ask(
        self, job: str, servers: Sequence[str], packet: bytes, *, is_tcp: bool
    ) -> bytes | None:
        """Return the first usable reply, or None if every server is silent or fails."""
        now_s = asyncio.get_running_loop().time()
        waiting = sorted(
            servers[:UPSTREAMS_MAX], key=lambda s: self._last_until_s.get((job, s), now_s) > now_s
        )
        pending: set[asyncio.Task[bytes | None]] = set()
        try:
            while waiting or pending:
                if waiting:
                    pending.add(asyncio.create_task(self._ask(job, waiting.pop(0), packet, is_tcp)))
                done, pending = await asyncio.wait(
                    pending,
                    timeout=HEAD_START_S if waiting else None,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                for query in done:
                    if (reply := query.result()) is not None:
                        return reply
            return None
        finally:
            for query in pending:
                self._linger(query)

    def close(self) -> None:
        for query in self._lingering:
            query.cancel()

    def _linger(self, query: asyncio.Task[bytes | None]) -> None:
        """Let a query finish, to learn whether its server is silent or only slow."""
        if len(self._lingering) >= LINGERING_MAX:
            query.cancel()
            return
        self._lingering.add(query)
        query.add_done_callback(self._lingering.discard)

    async def _ask(self, job: str, server: str, packet: bytes, is_tcp: bool) -> bytes | None:
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        try:
            reply = await self._server.ask(server, packet, is_tcp=is_tcp)
        except Unavailable as error:
            _log.debug("upstream_failed cause=%s", error)
        else:
            if dns.code_of(reply) not in _FAILURES:
                self._last_until_s.pop((job, server), None)
                return reply
        if loop.time() - started_s >= HEAD_START_S:
            self._last_until_s.pop((job, server), None)
            self._last_until_s[job, server] = loop.time() + PENALTY_S
            if len(self._last_until_s) > PENALTIES_MAX:
                del self._last_until_s[next(iter(self._last_until_s))]
        return None
