"""Tests for what the CLI sends to an impostor that has taken over a stopped agent's port."""

import contextlib
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from cube.client.client import Client
from cube.client.credentials import Credentials, find
from cube.client.errors import BadAnswer, NoAgent
from cube.model.sessions import ExecOrder
from tests.support.cli.credentials import TOKEN, data_dir
from tests.support.trust.node_tls import Authority

ROOT = Path(__file__).resolve().parents[3]
SECRET = b"a secret that is being set"
TIMEOUT_S = 30.0
# a ClientHello is all that a TLS client sends before the server proves its identity
CLIENT_HELLO = b"\x16\x03"
ClientCall = Callable[[Client], object]


class Impostor:
    """A server that records everything it receives and responds in clear text."""

    def __init__(self, answer: bytes) -> None:
        self._answer = answer
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.received: list[bytes] = []  # the received bytes, one entry per connection
        self._thread = threading.Thread(target=self._listen)
        self._thread.start()

    def _listen(self) -> None:
        while True:
            with contextlib.suppress(OSError):
                connection, _ = self._listener.accept()
                with connection:
                    connection.settimeout(TIMEOUT_S)
                    data = connection.recv(65_536)
                    if not data:
                        return  # the server was woken up by a call to close()
                    self.received.append(data)
                    connection.sendall(self._answer)
                    connection.shutdown(socket.SHUT_WR)
                    while more := connection.recv(65_536):
                        self.received[-1] += more

    def close(self) -> None:
        socket.create_connection(self._listener.getsockname()).close()
        self._thread.join()
        self._listener.close()


@contextlib.contextmanager
def impostor(
    status: str = "400 Bad Request", headers: str = "", body: str = ""
) -> Iterator[Impostor]:
    head = f"HTTP/1.1 {status}\r\n{headers}Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    server = Impostor((head + body).encode())
    try:
        yield server
    finally:
        server.close()


CLIENT_CALLS: dict[str, ClientCall] = {
    "write": lambda client: client.store("secret", "db", SECRET),
    "read": lambda client: client.status(),
    "stream": lambda client: list(client.logs("shop.web.0", follow=True)),
    "events": lambda client: next(client.events()),
    "command": lambda client: client.exec("shop.web.0", ExecOrder(argv=("echo", SECRET.decode()))),
}


@pytest.fixture
def protected(tmp_path: Path) -> dict[str, Credentials]:
    """Return a mapping from descriptions to credentials that make the client require TLS."""
    authority = Authority()
    operator = data_dir(authority, tmp_path / "operator", has_token=True)
    node = data_dir(authority, tmp_path / "node", has_token=False)
    return {
        "a token": Credentials(token=TOKEN),
        "a CA": Credentials(ca_file=f"{operator}/ca.crt"),
        "a token and a CA": Credentials(token=TOKEN, ca_file=f"{operator}/ca.crt"),
        "what the agent left": find({"CUBE_DATA_DIR": str(operator)}, token=None, ca_file=None),
        "a node's certificate": find({"CUBE_DATA_DIR": str(node)}, token=None, ca_file=None),
    }


@pytest.mark.parametrize("door", CLIENT_CALLS)
def test_client_with_credentials_sends_nothing_in_clear_text(
    protected: dict[str, Credentials], door: str
) -> None:
    with impostor() as server, impostor() as other:
        for credentials in protected.values():
            with Client(
                [server.address, other.address], credentials, timeout_s=TIMEOUT_S
            ) as client:
                with pytest.raises(NoAgent) as caught:
                    CLIENT_CALLS[door](client)
                assert caught.value.unencrypted == [
                    f"https://{server.address}",
                    f"https://{other.address}",
                ]
        received = server.received + other.received
    assert len(received) >= 2 * len(protected)
    assert all(data.startswith(CLIENT_HELLO) for data in received)
    assert not any(word in data for data in received for word in (b"/v1/", TOKEN.encode(), SECRET))


def test_token_read_from_the_data_directory_is_not_sent_to_an_explicit_http_address(
    protected: dict[str, Credentials],
) -> None:
    with impostor("200 OK", body="{}") as server:
        for credentials in protected.values():
            with (
                Client([f"http://{server.address}"], credentials) as client,
                pytest.raises(BadAnswer),
            ):
                client.status()
    shown = [b"Authorization" in data for data in server.received]
    assert shown == [True, False, True, False, False]


def test_client_without_credentials_uses_http_for_loopback_and_https_otherwise() -> None:
    with impostor("200 OK") as server, Client([server.address]) as client:
        assert client.is_alive()
        assert client.scheme == "http"
    for address in ("10.0.0.1", "n1.example:7700", "[2001:db8::1]:7700"):
        assert Client([address]).scheme == "https"  # --insecure is for loopback only


def test_client_does_not_follow_redirects() -> None:
    with (
        impostor() as elsewhere,
        impostor(
            "307 Temporary Redirect", f"Location: http://{elsewhere.address}/v1/x\r\n"
        ) as server,
        Client([f"http://{server.address}"], Credentials(token=TOKEN)) as client,
        pytest.raises(BadAnswer),
    ):
        client.store("secret", "db", SECRET)
    assert elsewhere.received == []


# Tests through the command line


def cube(*arguments: str, **env: str) -> subprocess.CompletedProcess[str]:
    clean = {name: value for name, value in os.environ.items() if not name.startswith("CUBE_")}
    return subprocess.run(
        [sys.executable, "-m", "cube", *arguments],
        env=clean | env,
        cwd=ROOT,
        input=SECRET.decode(),
        capture_output=True,
        text=True,
        timeout=2 * TIMEOUT_S,
        check=False,
    )


def test_cli_suggests_explicit_http_address_when_server_has_no_tls(tmp_path: Path) -> None:
    """The test machine has a cluster's data directory, as if `cube dev` were running."""
    directory = str(data_dir(Authority(), tmp_path / "d", has_token=True))
    with impostor() as server:
        done = cube("secret", "set", "db", "-", CUBE_DATA_DIR=directory, CUBE_ADDR=server.address)
    assert done.returncode == 7, done
    assert f"cube --addr http://{server.address} " in done.stderr
    assert all(data.startswith(CLIENT_HELLO) for data in server.received)


def test_data_directory_of_insecure_agent_provides_no_credentials(tmp_path: Path) -> None:
    """An insecure agent uses its CA only between nodes, and its API speaks plain HTTP."""
    directory = data_dir(Authority(), tmp_path / "d", has_token=False)
    env = {"CUBE_DATA_DIR": str(directory)}
    for record, is_open in (
        (b'{"insecure":true}', True),
        (b'{"insecure":false}', False),
        (b"{", False),
    ):
        (directory / "node.json").write_bytes(record)
        assert find(env, token=None, ca_file=None).has_any is not is_open
    assert find(env, token="given", ca_file=None).has_any
