"""A real HTTP server and a real SMTP server that keep the messages they receive."""

import contextlib
import email
import email.policy
import json
import os
import ssl
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest import mock

from aiosmtpd.controller import Controller

from tests.support.ports import free_ports
from tests.support.servers.pebble import write_server_certificate


@dataclass
class Inbox:
    """The (title, body) pairs that a server accepted. It refuses messages with `refusal`, if set."""

    port: int = 0
    refusal: int = 0
    answer: bytes = b""  # the body of a webhook's response
    messages: list[tuple[str, str]] = field(default_factory=list)
    times: list[float] = field(default_factory=list)  # of a webhook's messages, by time.monotonic()
    pings: list[str] = field(default_factory=list)

    @property
    def titles(self) -> list[str]:
        """Return the titles without the cluster's name."""
        return [title.partition("] ")[2] for title, _ in self.messages]


@contextlib.contextmanager
def webhook(
    host: str = "127.0.0.1", tls: ssl.SSLContext | None = None, port: int = 0
) -> Iterator[Inbox]:
    inbox = Inbox()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            sent = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            refusal = inbox.refusal
            if not refusal:
                inbox.times.append(time.monotonic())
                inbox.messages.append((sent["title"], sent["message"]))
            self.send_response(refusal or 200)
            self.end_headers()
            self.wfile.write(inbox.answer)

        def do_GET(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            inbox.pings.append(self.path)
            self.send_response(inbox.refusal or 200)
            self.end_headers()

        def log_message(self, *_: object) -> None: ...

    with ThreadingHTTPServer((host, port), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        inbox.port = server.server_port
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield inbox
        finally:
            server.shutdown()


@contextlib.contextmanager
def webhook_with_private_ca(directory: Path) -> Iterator[Inbox]:
    """Serve HTTPS with a home-made CA, which child processes that use requests trust meanwhile."""
    authority = directory / "ca.pem"
    authority.write_text(write_server_certificate(directory, "127.0.0.1"))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(directory / "server.pem", directory / "server.key")
    with mock.patch.dict(os.environ, REQUESTS_CA_BUNDLE=str(authority)), webhook(tls=tls) as inbox:
        yield inbox


@contextlib.contextmanager
def mail_server() -> Iterator[Inbox]:
    inbox = Inbox(free_ports(1)[0])

    class Handler:
        async def handle_DATA(self, _server: object, _session: object, envelope: Any) -> str:
            if inbox.refusal:
                return f"{inbox.refusal} no"
            mail: Any = email.message_from_bytes(envelope.content, policy=email.policy.default)
            inbox.messages.append((str(mail["Subject"]), mail.get_body(("plain",)).get_content()))
            return "250 OK"

    controller = Controller(Handler(), hostname="127.0.0.1", port=inbox.port, ready_timeout=30)
    controller.start()
    try:
        yield inbox
    finally:
        controller.stop()


def mail_url(inbox: Inbox) -> str:
    return f"mailto://127.0.0.1:{inbox.port}?from=cube@example.com&to=ops@example.com"
