"""Attacks by an unauthenticated client whose only access is to the agents' network ports."""

import contextlib
import http.client
import os
import socket
import ssl
import subprocess
import sys
import threading
from pathlib import Path

from cube.api.routes import ROUTES
from cube.model.ids import ClusterId
from cube.trust.adapters.authority import make_ca, make_key
from tests.e2e.harness import ROOT, Node, wait_for
from tests.security.rig import FILES_MAX, REQUEST_TIMEOUT_S, Target, open_connection
from tests.security.route_roles import RIGHTS
from tests.security.table import attack
from tests.support.ports import free_port

RANK = {"open": 0, "metrics": 1, "viewer": 2, "deployer": 3, "operator": 4}
INVALID_IDENTITIES = ("", "expired", "removed", "wrong secret", "another's secret")
IDLE_CONNECTIONS = FILES_MAX + 60
BODIES = 600
BODY_BYTES = 1 << 20
# maximum growth of the agent's memory; buffering all request bodies would take 600 MiB
GROWTH_MIB_MAX = 300


@attack("all identities, on every node", "use a route that requires another role")
def every_route_under_every_identity(target: Target) -> str:
    """Call every route as every identity and check that access matches the role.

    Each request has an unknown query parameter, so an authorised call fails validation and changes
    nothing.
    """
    wrong, tried = [], 0
    for node in target.nodes:
        for identity in (*INVALID_IDENTITIES, "viewer", "deployer", "operator", "node n2"):
            with contextlib.closing(
                target.connect(node, identity.removeprefix("node "))
            ) as connection:
                for route in ROUTES:
                    name = f"{route.method} {route.path}"
                    status = _status(
                        connection, route.method, route.path, target.tokens.get(identity)
                    )
                    tried += 1
                    is_own_token = (identity, name) == (f"node {node.name}", "POST /v1/tokens")
                    is_expected = is_own_token or is_allowed(identity, RIGHTS[name])
                    if is_expected == (status in (401, 403)):
                        wrong.append(f"{identity or 'nobody'} at {node.name}: {name}: {status}")
    assert not wrong, "\n".join(wrong)
    return f"{tried} requests, each allowed or rejected according to its role"


def is_allowed(identity: str, role: str) -> bool:
    """Return True if `identity` may use a route that requires `role`."""
    if identity.startswith("node"):
        return role in ("open", "metrics", "viewer", "node")
    return role != "node" and RANK[role] <= RANK.get(identity, 0)


def _status(
    connection: http.client.HTTPSConnection, method: str, path: str, token: str | None
) -> int:
    parts = ["nothing" if part.startswith("{") else part for part in path.split("/")]
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    connection.request(method, f"{'/'.join(parts)}?nothing=1", headers=headers)
    response = connection.getresponse()
    response.read()
    return response.status


@attack("an unauthenticated client", "impersonate a node with a certificate from another CA")
def certificate_from_another_ca(target: Target) -> str:
    key = make_key()
    certificate = make_ca(ClusterId("another"), key, int(1_000 * os.stat("/proc/self").st_mtime))
    files = target.directory / "stranger.pem"
    files.touch(0o600)
    files.write_text(certificate + key)
    context = target.tls()
    context.load_cert_chain(files)
    refused = 0
    for node in target.nodes:
        connection = http.client.HTTPSConnection(
            node.host, node.http, timeout=REQUEST_TIMEOUT_S, context=context
        )
        with contextlib.closing(connection):
            try:
                connection.request("GET", "/v1/internal/progress")
                assert connection.getresponse().status in (401, 403)
            except OSError, http.client.HTTPException:
                pass
            refused += 1
    return f"refused by {refused} of {len(target.nodes)} nodes"


@attack("an unauthenticated client", "exhaust a node's file descriptors with incomplete headers")
def silent_connections(target: Target) -> str:
    node = target.nodes[0]
    before_mib = target.memory_mib(node)
    with contextlib.ExitStack() as stack, target.watched(target.nodes[1]):
        taken = sum(_send_partial_header(target, node, stack) for _ in range(IDLE_CONNECTIONS))
        # A legitimate user must still get a response, although the first attempt may fail.
        wait_for("an operator is answered", lambda: _is_answered(target, node))
        during_mib = target.memory_mib(node)
    wait_for("all is as before", lambda: _is_answered(target, node))
    assert during_mib - before_mib < GROWTH_MIB_MAX, f"{before_mib} → {during_mib} MiB"
    return (
        f"{IDLE_CONNECTIONS} connections at {FILES_MAX} files: {taken} taken, users answered "
        "meanwhile; memory "
        f"{before_mib} → {during_mib} MiB"
    )


def _send_partial_header(target: Target, node: Node, stack: contextlib.ExitStack) -> bool:
    try:
        raw = stack.enter_context(open_connection(node))
        raw.settimeout(1)
        tls_socket = stack.enter_context(target.tls().wrap_socket(raw))
        tls_socket.sendall(b"GET /v1/livez HTTP/1.1\r\nHost: ")
    except OSError:
        return False
    return True


def _is_answered(target: Target, node: Node) -> bool:
    try:
        return target.ask("operator", "GET", "/v1/nodes", node=node)[0] == 200
    except OSError, http.client.HTTPException:
        return False


@attack("an unauthenticated client", "exhaust a node's memory with incomplete `enrol` bodies")
def unfinished_bodies(target: Target) -> str:
    node = target.nodes[0]
    before_mib, peak_mib = target.memory_mib(node), 0
    head = (
        f"POST /v1/internal/enrol HTTP/1.1\r\nHost: {node.address}\r\n"
        f"Content-Type: application/json\r\nContent-Length: {BODY_BYTES}\r\n\r\n"
    ).encode()
    with contextlib.ExitStack() as stack, target.watched(target.nodes[1]):
        for _ in range(BODIES):
            with contextlib.suppress(OSError):
                raw = stack.enter_context(open_connection(node))
                raw.settimeout(1)
                tls_socket = stack.enter_context(target.tls().wrap_socket(raw))
                tls_socket.sendall(head + b" " * (BODY_BYTES - 10))
            peak_mib = max(peak_mib, target.memory_mib(node))
    wait_for("an operator is answered", lambda: _is_answered(target, node))
    assert peak_mib - before_mib < GROWTH_MIB_MAX, f"{before_mib} → {peak_mib} MiB"
    return f"{BODIES} bodies of 1 MiB: memory {before_mib} → {peak_mib} MiB at most"


@attack("an unauthenticated client", "crash a node with garbage on its HTTP, Raft and gossip ports")
def garbage_on_all_ports(target: Target) -> str:
    node, sent_count = target.nodes[1], 0
    words = (
        b"\0" * 4_096,
        b"\xff" * 4_096,
        b"GET / HTTP/1.1\r\n\r\n",
        os.urandom(60_000),
        b"\x16\x03",
    )
    with target.watched(node):
        for port in (node.http, node.raft, node.gossip):
            for word in words * 20:
                with contextlib.suppress(OSError):
                    with socket.create_connection(
                        (node.host, port), timeout=REQUEST_TIMEOUT_S
                    ) as raw:
                        raw.sendall(word)
                    sent_count += 1
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as raw:
            for _ in range(2_000):
                raw.sendto(os.urandom(200), (node.host, node.gossip))
    return f"{sent_count} connections and 2,000 packets: the node stayed ready"


@attack("any account on the host", "read the join token from the process list")
def tokens_in_process_list(target: Target) -> str:
    checked = 0
    # Check only this cluster's tokens, because other tests deliberately pass tokens on the command
    # line.
    tokens = [target.cluster.token, *target.tokens.values()]
    assert all(tokens)
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            cmdline = path.read_bytes()
            checked += 1
            for token in tokens:
                assert token.encode() not in cmdline, cmdline.replace(b"\0", b" ")[:200]
    for node in target.nodes:
        assert "CUBE-1-" not in node.log.read_text().partition("is ready")[0]
    return f"{checked} processes, {len(target.nodes)} of them agents: none shows a token"


class Impostor:
    """A plain TCP server that poses as an agent and records everything it receives."""

    def __init__(self) -> None:
        self.port = free_port()
        self.received = b""
        self._listening = socket.create_server(("127.0.0.1", self.port))
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self._listening.accept()
                with connection, contextlib.suppress(OSError):
                    connection.settimeout(1)
                    self.received += connection.recv(65_536)
                    connection.sendall(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")

    def close(self) -> None:
        self._listening.close()


@attack("any account on the user's host", "steal a token by listening on an agent's port")
def impostor_on_loopback(target: Target) -> str:
    data_dir, ca = target.nodes[0].directory, str(target.nodes[0].directory / "ca.crt")
    nothing = str(target.directory / "nothing")
    token = target.tokens["operator"]
    tried = 0
    for given in (
        {"CUBE_CACERT": ca, "CUBE_TOKEN": token, "CUBE_DATA_DIR": nothing},
        {"CUBE_TOKEN": token, "CUBE_DATA_DIR": nothing},
        {"CUBE_DATA_DIR": str(data_dir)},
    ):
        for words in (["ps"], ["secret", "set", "s", "-"], ["logs", "-f", "x.a.0"]):
            with contextlib.closing(Impostor()) as impostor:
                subprocess.run(
                    [sys.executable, "-m", "cube", "--addr", f"127.0.0.1:{impostor.port}", *words],
                    env={**os.environ, **given},
                    cwd=ROOT,
                    input=b"the-secret",
                    timeout=60,
                    capture_output=True,
                    check=False,
                )
                tried += 1
                assert token.encode() not in impostor.received, words
                assert b"the-secret" not in impostor.received, words
                assert b"HTTP/1.1" not in impostor.received, impostor.received[:200]
    return f"{tried} commands: it received only TLS handshakes and no plaintext"


@attack("an unauthenticated client", "connect with an older TLS version or without TLS")
def older_tls(target: Target) -> str:
    node = target.nodes[0]
    old = target.tls()
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    with contextlib.closing(
        http.client.HTTPSConnection(node.host, node.http, timeout=REQUEST_TIMEOUT_S, context=old)
    ) as connection:
        try:
            connection.request("GET", "/v1/livez")
            raise AssertionError("it speaks TLS 1.2")
        except ssl.SSLError:
            pass
    with contextlib.closing(
        http.client.HTTPConnection(node.host, node.http, timeout=REQUEST_TIMEOUT_S)
    ) as clear:
        try:
            clear.request("GET", "/v1/livez")
            clear.getresponse()
            raise AssertionError("it speaks without TLS")
        except OSError, http.client.HTTPException:
            pass
    return "refused"
