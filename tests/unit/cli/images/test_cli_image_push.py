"""Tests for image name validation in `cube image push`, and for its local registry proxy.

The proxy adds the user's token to each request. tests/e2e/images/test_image_push.py covers pushes with a
real engine.
"""

import contextlib
import os
import re
import socket
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from cube.cli.exits import CommandError
from cube.cli.images.transfer import cluster_image_name, print_push_summary
from cube.client.client import Client
from cube.client.registry_port import Passed, RegistryPort
from tests.fakes.image_registry import image_registry

ROOT = Path(__file__).resolve().parents[4]
REQUEST_SCRIPT = "import sys, urllib.request as r; print(r.urlopen(sys.argv[1]).status)"


@pytest.mark.parametrize(
    ("image", "expected"),
    [
        ("shop/web:1", ("shop/web", "1")),
        ("web", ("web", "latest")),
        ("ghcr.io/acme/web:2", ("ghcr.io/acme/web", "2")),
    ],
)
def test_image_name_is_split_into_repository_and_tag(image: str, expected: tuple[str, str]) -> None:
    assert cluster_image_name(image) == expected


@pytest.mark.parametrize(
    ("image", "hint"),
    [
        ("docker.io/library/nginx", "docker tag docker.io/library/nginx nginx && cube image push nginx"),
        ("localhost:5000/app:1", "docker tag localhost:5000/app:1 app:1 && cube image push app:1"),
        ("Shop/Web", "cube image push shop/web"),
        ("a b", "cube image push shop/web:1"),
        ("", "cube image push shop/web:1"),
        ("web:1?digest=2", "cube image push shop/web:1"),
        (f"web@sha256:{'0' * 64}", "cube image push NAME:TAG"),
    ],
)  # fmt: skip
def test_unsupported_image_name_is_rejected_with_a_hint(image: str, hint: str) -> None:
    with pytest.raises(CommandError) as caught:
        cluster_image_name(image)
    assert (caught.value.code, caught.value.hint) == (2, hint)


def test_push_without_docker_suggests_pushing_an_archive(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "cube", "image", "push", "web:1"],
        capture_output=True,
        text=True,
        check=False,
        cwd=ROOT,
        env={**os.environ, "PATH": str(tmp_path)},
    )
    assert done.returncode == 1
    assert "error: the `docker` command is not installed on this machine" in done.stderr
    assert "cube image push --file web.tar" in done.stderr


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_local_registry_port_rejects_other_local_users() -> None:
    with image_registry() as registry, RegistryPort(lambda: Client([registry.address])) as port:
        for host in ("127.0.0.1", "[::ffff:127.0.0.1]"):
            command = [sys.executable, "-c", REQUEST_SCRIPT, f"http://{host}:{port.port}/v2/"]
            registry.tokens.clear()
            other = subprocess.run(command, capture_output=True, check=False, user=65534)
            assert re.search(rb"reset by peer|closed connection", other.stderr), other.stderr
            assert not registry.tokens, "nothing of it was passed on"
        command = [sys.executable, "-c", REQUEST_SCRIPT, f"http://127.0.0.1:{port.port}/v2/"]
        assert subprocess.run(command, capture_output=True, check=False).stdout == b"200\n"
        assert registry.tokens


def test_local_registry_port_answers_tls_handshake_with_plain_http() -> None:
    """Engines that use containerd's image store try TLS first. They fall back to plain HTTP if the
    reply looks like HTTP.
    """
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        ssl.create_default_context().wrap_bio(
            incoming, outgoing, server_hostname="x"
        ).do_handshake()
    # test one TLS handshake that contains a line feed and one that does not
    for hello in (outgoing.read(), b"\x16\x03\x01"):
        with (
            RegistryPort(lambda: Client(["127.0.0.1:1"])) as port,
            socket.create_connection(("127.0.0.1", port.port), 20) as engine,
        ):
            engine.sendall(hello)
            assert engine.recv(5) == b"HTTP/"


def test_push_summary_says_image_is_on_two_nodes_only_when_that_is_confirmed(
    capsys: pytest.CaptureFixture[str],
) -> None:
    print_push_summary("web", Passed(manifest=b"{}"))
    print_push_summary("web", Passed(manifest=b"{}", warning="one node"))
    assert ["two nodes" in line for line in capsys.readouterr().err.splitlines()[:2]] == [
        True,
        False,
    ]


@pytest.mark.parametrize(
    "sent",
    [{"Host": "evil.example"}, {"Origin": "http://evil.example"}, {"Sec-Fetch-Site": "cross-site"}],
)
def test_local_registry_port_rejects_requests_from_browser_pages(sent: dict[str, str]) -> None:
    with image_registry() as registry, RegistryPort(lambda: Client([registry.address])) as port:
        request = urllib.request.Request(f"http://127.0.0.1:{port.port}/v2/", headers=sent)
        with pytest.raises(urllib.error.HTTPError, match="403") as refusal:
            urllib.request.urlopen(request)
        refusal.value.close()
        assert not registry.tokens
