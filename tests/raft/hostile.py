"""A simulated attacker that sends malformed and forbidden data to the Raft port.

Some connections have no credentials. Others use the credentials of a cluster node that is not a
Raft member.
"""

import asyncio
import contextlib
import pickle
import random
import ssl
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

from cube.model.ids import ClusterId
from cube.raft.commands import NO_OP, encode_members, stamped, unstamped
from cube.raft.transport import wire
from cube.trust.adapters.tls import NodeTls, ca_only_context
from tests.support.raft_tls import Authority

CONNECTIONS_MAX = 40
# This number exceeds a member's limit on unauthenticated connections, so the member has to evict
# some of them.
HALF_OPEN_MAX = 300
CONNECT_S_MAX = 20.0
# The attacker closes a connection after this timeout unless the member has already closed it.
WAIT_S = 0.3
HUGE_NUMBER = 1 << 61
FRAMES_PER_CONNECTION = 30

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Attack:
    """A reproducible random attack that makes every kind of hostile connection to `addresses`."""

    def __init__(
        self, addresses: list[str], cluster: str, directory: Path, authority: Authority | None
    ) -> None:
        self.addresses = addresses
        self.cluster = cluster
        self.random = random.Random(7)
        self.made = dict.fromkeys(self.kinds, 0)
        self.turned_away = 0  # connections that failed during the handshake
        self._half_open: list[asyncio.StreamWriter] = []
        stranger = Authority()
        files = stranger.node(directory / "stranger", "node-1")
        self.stranger = NodeTls(files, ClusterId(stranger.cluster)).raft_client
        self.stranger.verify_mode = ssl.CERT_NONE
        self.anonymous = ca_only_context(stranger.pem)
        self.anonymous.verify_mode = ssl.CERT_NONE
        self.member: ssl.SSLContext | None = None
        self.recorded = self.hello("127.0.0.1:9", cluster="another") + self.takeover()
        if authority is not None:
            node = authority.node(directory / "member", "node-9")
            tls = NodeTls(node, ClusterId(authority.cluster))
            self.member = tls.client
            self.recorded = record(tls, self.hello("127.0.0.1:9") + self.takeover())

    # -- Payloads ----------------------------------------------------------------------------------

    def hello(self, sender: str, receiver: str = "", cluster: str = "") -> bytes:
        message = {
            "type": "hello",
            "sender": sender,
            "receiver": receiver or self.addresses[0],
            "cluster": cluster or self.cluster,
        }
        if self.member is not None:
            message["node"] = "node-9"
        return wire.encode(message)

    def takeover(self) -> bytes:
        """Return a frame from a fake leader that tries to impose its own term, log and voters."""
        entry = [encode_members(frozenset({"127.0.0.1:9"})), 2, 99]
        return wire.encode(
            {
                "type": "append_entries",
                "term": 99,
                "commit_index": 2,
                "prevLogIdx": 1,
                "prevLogTerm": 0,
                "entries": [entry],
            }
        )

    def legal_frame(self) -> bytes:
        """Return a random well-formed Raft frame that the attacker is not entitled to send."""
        pick = self.random.choice
        number = pick([0, 1, 2, 99, HUGE_NUMBER])
        messages: list[dict[str, Any]] = [
            {"type": "request_vote", "term": number, "last_log_index": HUGE_NUMBER,
             "last_log_term": HUGE_NUMBER, "transfer": True},
            {"type": "pre_vote", "term": number, "last_log_index": HUGE_NUMBER,
             "last_log_term": HUGE_NUMBER},
            {"type": "response_vote", "term": number},
            {"type": "pre_vote_ok", "term": number},
            {"type": "term_hint", "term": number},
            {"type": "timeout_now", "term": number},
            {"type": "next_node_idx", "term": number, "next_node_idx": HUGE_NUMBER,
             "reset": pick([True, False]), "success": pick([True, False])},
            {"type": "append_entries", "term": number, "commit_index": HUGE_NUMBER,
             "prevLogIdx": number, "prevLogTerm": 0,
             "entries": [[stamped(unstamped(b"evil"), 0), number + 1, number]]},
            {"type": "append_entries", "term": number, "commit_index": number,
             "serialized": [bytes(1000), 0, pick([True, False])]},
            {"type": "apply_command", "command": NO_OP, "request_id": number},
            {"type": "apply_command", "command": encode_members(frozenset({"x:1"}))},
            {"type": "apply_command_response", "request_id": number, "error": 4},
        ]  # fmt: skip
        return wire.encode(pick(messages))

    # -- Kinds of attack ---------------------------------------------------------------------------

    @property
    def kinds(self) -> dict[str, Callable[[str], Any]]:
        return {
            "random": self._random,
            "truncated": self._truncated,
            "oversized": self._oversized,
            "pickle": self._pickle,
            "replay": self._replay,
            "frames of a stranger": self._foreign_client,
            "frames of a member": self._member,
            "junk of a member": self._member_junk,
            "TLS garbage": self._tls_garbage,
            "half-open": self._half_opened,
            "no certificate": self._no_certificate,
        }

    async def run(self, count: int) -> None:
        """Make `count` hostile connections and wait until all of them are closed."""
        kinds = list(self.kinds.items())
        gate = asyncio.Semaphore(CONNECTIONS_MAX)

        async def attack_once(number: int) -> None:
            name, attack = kinds[number % len(kinds)]
            async with gate:
                await attack(self.random.choice(self.addresses))
                self.made[name] += 1

        try:
            async with asyncio.TaskGroup() as group:
                for number in range(count):
                    group.create_task(attack_once(number))
        finally:
            for writer in self._half_open:
                writer.transport.abort()
            self._half_open.clear()

    async def _random(self, address: str) -> None:
        await self._send(address, self.random.randbytes(self.random.randint(1, 4096)))

    async def _truncated(self, address: str) -> None:
        whole = self.hello("127.0.0.1:9", address) + self.takeover()
        cut = whole[: self.random.randint(1, len(whole) - 1)]
        await self._send(address, cut, context=self.random.choice([None, self.member]))

    async def _oversized(self, address: str) -> None:
        length = self.random.choice([wire.HELLO_BYTES_MAX + 1, 57 << 20, (1 << 32) - 1])
        payload = struct.pack(">I", length) + bytes(2000)
        await self._send(address, payload, context=self.random.choice([None, self.member]))

    async def _pickle(self, address: str) -> None:
        pickled = pickle.dumps({"type": "status", "term": 99})
        await self._send(address, struct.pack(">I", len(pickled)) + pickled, context=self.member)

    async def _replay(self, address: str) -> None:
        await self._send(address, self.recorded)

    async def _foreign_client(self, address: str) -> None:
        """Connect as a node of a different cluster, with a certificate from another CA if TLS is on."""
        context = self.stranger if self.member is not None else None
        hello = self.hello("127.0.0.1:9", address, "another")
        await self._send(address, hello + self.takeover() + self.legal_frame(), context=context)

    async def _member(self, address: str) -> None:
        """Connect as a node outside the Raft group and send frames reserved for leaders and voters."""
        sender = f"127.0.0.1:{self.random.randint(1, 9)}"
        frames = [self.legal_frame() for _ in range(FRAMES_PER_CONNECTION)]
        payload = self.hello(sender, address) + self.takeover() + b"".join(frames)
        await self._send(address, payload, context=self.member)

    async def _member_junk(self, address: str) -> None:
        sender = f"127.0.0.1:{self.random.randint(1, 9)}"
        junk = self.random.randbytes(self.random.randint(1, 500))
        payload = self.hello(sender, address) + struct.pack(">I", len(junk)) + junk
        await self._send(address, payload, context=self.member)

    async def _tls_garbage(self, address: str) -> None:
        length = self.random.randint(1, 2000)
        head = struct.pack(">BHH", self.random.choice([20, 21, 22, 23]), 0x0301, length)
        payload = (
            head + self.random.choice([b"\x01", b"\x02", b"\x0b"]) + self.random.randbytes(length)
        )
        await self._send(address, payload)

    async def _half_opened(self, address: str) -> None:
        """Open a connection and leave it idle, either before or during the TLS handshake."""
        connection = await self._connect(address, None)
        if connection is None:
            return
        _, writer = connection
        if self.random.random() < 0.5:
            incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
            client = self.stranger.wrap_bio(incoming, outgoing)
            with contextlib.suppress(ssl.SSLWantReadError):
                client.do_handshake()
            writer.write(outgoing.read())
        self._half_open.append(writer)
        if len(self._half_open) > HALF_OPEN_MAX:
            oldest = self._half_open.pop(0)
            oldest.transport.abort()

    async def _no_certificate(self, address: str) -> None:
        await self._send(address, self.hello("127.0.0.1:9", address), context=self.anonymous)

    # -- Sockets -----------------------------------------------------------------------------------

    async def _connect(self, address: str, context: ssl.SSLContext | None) -> Connection | None:
        host, port = address.rsplit(":", 1)
        try:
            async with asyncio.timeout(CONNECT_S_MAX):
                return await asyncio.open_connection(host, int(port), ssl=context)
        except OSError, TimeoutError:
            self.turned_away += 1
            return None

    async def _send(
        self, address: str, payload: bytes, *, context: ssl.SSLContext | None = None
    ) -> None:
        connection = await self._connect(address, context)
        if connection is None:
            return
        reader, writer = connection
        try:
            writer.write(payload)
            async with asyncio.timeout(WAIT_S):
                await writer.drain()
                await reader.read()
        except OSError, TimeoutError:
            pass
        finally:
            writer.transport.abort()


def record(tls: NodeTls, payload: bytes) -> bytes:
    """Return the raw TLS bytes that a member's client transmits when it sends `payload`."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = tls.client.wrap_bio(to_client, to_server)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = tls.server.wrap_bio(incoming, outgoing, server_side=True)
    recorded = b""
    for _ in range(4):
        for end in (client, server):
            with contextlib.suppress(ssl.SSLWantReadError):
                end.do_handshake()
            data = to_server.read()
            recorded += data
            incoming.write(data)
            to_client.write(outgoing.read())
    client.write(payload)
    return recorded + to_server.read()
