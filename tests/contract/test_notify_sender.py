"""Tests of the real sender, with Apprise, against a real HTTP server and a real SMTP server."""

import socket
import ssl
import subprocess
import sys
import time
from pathlib import Path

import pytest

from cube.model.notifications import SendError, SendFailure
from cube.notify.adapters.sender import TIMEOUT_S, ProcessSender
from cube.ports.notify import Message
from cube.sites.adapters.site_certificates import X509SiteCertificates
from tests.support.ports import free_ports
from tests.support.servers.receivers import mail_server, mail_url, webhook, webhook_with_private_ca

MESSAGE = Message("[shop] n2 is down", "n2 is down\n  try: cube node show n2", "failure")


def sender_to(url: str, timeout_s: float = TIMEOUT_S) -> ProcessSender:
    return ProcessSender({"notify/ops": url.encode()}.get, timeout_s)


async def test_webhook_receives_the_message_and_its_refusal_is_reported() -> None:
    with webhook() as inbox:
        sender = sender_to(f"json://127.0.0.1:{inbox.port}/hook")
        assert await sender.send("ops", MESSAGE) is None
        assert inbox.messages == [(MESSAGE.title, MESSAGE.body)]
        inbox.refusal = 403
        assert await sender.send("ops", MESSAGE) == SendFailure(SendError.REJECTED, 403)


async def test_long_message_is_shortened_to_what_ntfy_accepts() -> None:
    """The limit of 4,096 bytes is from https://docs.ntfy.sh/publish/#limitations."""
    message = Message(MESSAGE.title, "\n\n".join([MESSAGE.body] * 200), "failure")
    with webhook() as inbox:
        sender = sender_to(f"ntfy://127.0.0.1:{inbox.port}/ops?mode=private")
        assert await sender.send("ops", message) is None
        [(title, body)] = inbox.messages
        assert title == message.title and message.body.startswith(body)
        assert 4000 < len(body.encode()) <= 4096
        inbox.refusal, inbox.answer = 403, b'{"code":40301,"http":403,"error":"forbidden"}'
        assert await sender.send("ops", MESSAGE) == SendFailure(SendError.REJECTED, 403)


async def test_webhook_may_have_a_home_made_ca_but_must_match_its_certificate(
    tmp_path: Path,
) -> None:
    with webhook_with_private_ca(tmp_path) as inbox:
        assert await sender_to(f"jsons://127.0.0.1:{inbox.port}").send("ops", MESSAGE) is None
        misnamed = sender_to(f"jsons://localhost:{inbox.port}")
        assert await misnamed.send("ops", MESSAGE) == SendFailure(SendError.TLS)


async def test_mail_server_receives_the_message_and_its_refusal_is_reported() -> None:
    with mail_server() as inbox:
        sender = sender_to(mail_url(inbox))
        assert await sender.send("ops", MESSAGE) is None
        [(title, body)] = inbox.messages
        assert title == MESSAGE.title and "try: cube node show n2" in body
        inbox.refusal = 554
        assert await sender.send("ops", MESSAGE) == SendFailure(SendError.REJECTED, 554)


async def test_closed_port_and_silent_server_are_told_apart() -> None:
    closed = f"127.0.0.1:{free_ports(1)[0]}"
    unreachable = SendFailure(SendError.UNREACHABLE)
    assert await sender_to(f"json://{closed}").send("ops", MESSAGE) == unreachable
    assert await sender_to(f"http://{closed}").ping("ops") == unreachable
    with socket.create_server(("127.0.0.1", 0)) as silent:
        sender = sender_to(f"json://127.0.0.1:{silent.getsockname()[1]}", 0.2)
        assert await sender.send("ops", MESSAGE) == SendFailure(SendError.TIMEOUT)


async def test_heartbeat_requests_the_url() -> None:
    with webhook() as inbox:
        sender = sender_to(f"http://127.0.0.1:{inbox.port}/alive")
        assert (await sender.ping("ops"), inbox.pings) == (None, ["/alive"])
        inbox.refusal = 404
        assert await sender.ping("ops") == SendFailure(SendError.REJECTED, 404)


async def test_heartbeat_trusts_authorities_that_were_hidden_while_aiohttp_was_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificate = X509SiteCertificates().make(b"k" * 32, "localhost", int(time.time() * 1000))
    pem = tmp_path / "localhost.pem"
    pem.write_text(certificate.chain + certificate.key)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pem)
    with webhook(tls=tls) as inbox:
        url = f"https://localhost:{inbox.port}/alive"
        assert await sender_to(url).ping("ops") is not None
        monkeypatch.setenv("SSL_CERT_FILE", str(pem))
        assert (await sender_to(url).ping("ops"), inbox.pings) == (None, ["/alive"])


@pytest.mark.parametrize(
    "url",
    [
        "syslog://",
        "DBUS://",
        "swiftdialog://",
        "discord://1234567890/abcdefghijklmnop?template=/etc/passwd",
        "mailto://u:p@example.com?pgp%70rv=/etc/passwd",
        "fcm://project/device?keyfile=/etc/passwd",
    ],
)
async def test_url_that_uses_the_nodes_files_or_desktop_is_refused(url: str) -> None:
    assert await sender_to(url).check(url) == SendFailure(SendError.LOCAL)


@pytest.mark.parametrize(
    "url",
    [
        "nix://host",
        "tgram://",
        "file:///etc/passwd",
        "json://host:65536",
        "mailto://u:p@example.com:99999",
    ],
)
async def test_unknown_or_incomplete_url_is_refused(url: str) -> None:
    assert await sender_to(url).check(url) == SendFailure(SendError.INVALID)


def test_agent_does_not_import_apprise() -> None:
    code = "import sys, cube.agent.agent; sys.exit('apprise' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
