"""A name server for tests: Debian's BIND, with one zone that accepts signed updates."""

import base64
import contextlib
import secrets
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import dns.exception
import dns.message
import dns.query
import dns.rcode
import dns.rdatatype
import dns.tsig
import dns.update

from tests.support.ports import free_ports
from tests.support.programs import find_program

ZONE = "example.test"
WAIT_S = 30.0


class Bind:
    """A BIND server that is authoritative for `zone`, and listens on `host` until `close()`.

    `where` enters the network namespace in which it runs, as `Hosts.outside` does. `records` are
    lines of a zone file. `subzone` is the label and the records of a second zone below the first.
    Mark tests that use it with `needs("named")`.
    """

    def __init__(
        self,
        directory: Path,
        host: str = "127.0.0.1",
        port: int = 0,
        *,
        zone: str = ZONE,
        records: str = "",
        subzone: tuple[str, str] | None = None,
        where: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext,
    ) -> None:
        self.host, self.port, self.zone = host, port or free_ports(1)[0], zone
        self.secret = base64.b64encode(secrets.token_bytes(32)).decode()
        self._directory, self._where = directory / "bind", where
        self._directory.mkdir()
        head = f"$TTL 300\n@ SOA ns root 1 60 60 600 1\n@ NS ns\nns A {host}\n"
        (self._directory / "zone").write_text(f"{head}{records}\n")
        second = ""
        if subzone is not None:
            (self._directory / "subzone").write_text(f"{head}{subzone[1]}\n")
            second = f'zone {subzone[0]}.{zone} {{ type primary; file "subzone"; }};'
        (self._directory / "named.conf").write_text(f"""
            key cube {{ algorithm hmac-sha256; secret "{self.secret}"; }};
            key reader {{ algorithm hmac-sha256; secret "{self.secret}"; }};
            controls {{}};
            options {{
                directory "{self._directory}"; pid-file none; session-keyfile none;
                listen-on port {self.port} {{ {host}; }}; listen-on-v6 {{ none; }};
                recursion no; notify no; dnssec-validation no;
            }};
            zone {zone} {{ type primary; file "zone"; allow-update {{ key cube; }}; }};
            {second}
        """)
        self.start()

    @property
    def address(self) -> tuple[str, int]:
        return self.host, self.port

    @property
    def credentials(self) -> str:
        """Return the value for the secret dns/credentials."""
        return f"server={self.host}:{self.port}\nkey_name=cube\nkey_secret={self.secret}\n"

    @property
    def settings(self) -> tuple[str, ...]:
        """Return the arguments for `cube cluster settings`."""
        return "dns_provider=rfc2136", f"dns_zone={self.zone}"

    @property
    def log(self) -> str:
        return (self._directory / "log").read_text(errors="replace")

    def start(self) -> None:
        """Start the server. After `close()`, it comes back with the records that it had."""
        command = [str(find_program("named")), "-g", "-4", "-n", "1", "-c", "named.conf"]
        with (self._directory / "log").open("ab") as log, self._where():
            self._process = subprocess.Popen(
                command, cwd=self._directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        deadline = time.monotonic() + WAIT_S
        while True:
            with contextlib.suppress(OSError, EOFError, dns.exception.Timeout):
                if self.lookup(self.zone, "SOA"):
                    return
            if time.monotonic() > deadline or self._process.poll() is not None:
                self.close()
                raise AssertionError(self.log)
            time.sleep(0.05)

    def close(self) -> None:
        self._process.kill()
        self._process.wait()

    def lookup(self, name: str, kind: str = "A") -> list[str]:
        """Return the sorted values of a name's records of one type, without quotes."""
        reply = self._send(dns.message.make_query(name, kind))
        found = (one for one in reply.answer if one.rdtype == dns.rdatatype.from_text(kind))
        return sorted(str(record).strip('"') for one in found for record in one)

    def ttl_s(self, name: str, kind: str = "A") -> int:
        return self._send(dns.message.make_query(name, kind)).answer[0].ttl

    def add(self, name: str, kind: str, value: str, ttl_s: int = 300) -> None:
        """Add a record, as the zone's owner would by hand."""
        update = dns.update.UpdateMessage(self.zone, keyring=dns.tsig.Key("cube", self.secret))
        update.add(f"{name}.", ttl_s, kind, value)
        assert self._send(update).rcode() == dns.rcode.NOERROR

    def _send(self, message: dns.message.Message) -> dns.message.Message:
        with self._where():
            return dns.query.tcp(message, self.host, WAIT_S, self.port)
