"""A stand-in for the HTTP API of PowerDNS, with the two calls that dns-lexicon makes.

It follows https://doc.powerdns.com/authoritative/http-api/zone.html.
"""

import http.server
import json
import threading
from typing import Any

from tests.support.servers.bind import ZONE

TOKEN = "token-8c41f0d2"


class PowerDns:
    """A server for one zone, on loopback. `history` has the record sets after each change.

    `ignored` and `refused` are types of record whose changes are silently dropped, or answered with
    an error.
    """

    def __init__(self) -> None:
        self.sets: dict[tuple[str, str], dict[str, Any]] = {}
        self.history: list[dict[tuple[str, str], dict[str, Any]]] = []
        self.ignored = self.refused = ""
        self._server = http.server.HTTPServer(("127.0.0.1", 0), self._handler())
        self.port = self._server.server_port
        self.credentials = f"pdns_server=http://127.0.0.1:{self.port}\nauth_token={TOKEN}\n"
        threading.Thread(target=self._server.serve_forever, args=[0.01], daemon=True).start()

    def add(self, name: str, kind: str, value: str, ttl_s: int = 300) -> None:
        empty = {"name": f"{name}.", "type": kind, "ttl": ttl_s, "records": []}
        found = self.sets.setdefault((f"{name}.", kind), empty)
        found["records"].append({"content": value, "disabled": False})

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()

    def _patch(self, one: dict[str, Any]) -> int:
        name, kind = key = one["name"], one["type"]
        kinds = {kind, *(other for owner, other in self.sets if owner == name)}
        if kind == self.refused or ("CNAME" in kinds and len(kinds) > 1):
            return 422
        if kind != self.ignored:
            self.sets.pop(key, None)
            if one.pop("changetype") == "REPLACE" and one["records"]:
                self.sets[key] = one
            self.history.append(dict(self.sets))
        return 204

    def _handler(self) -> type[http.server.BaseHTTPRequestHandler]:
        zone = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def answer(self) -> None:
                sent = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                key = self.headers["X-API-Key"]
                status, body = 200, {"kind": "Native", "rrsets": list(zone.sets.values())}
                if key != TOKEN:
                    status, body = 401, {"error": f"unknown key {key}"}
                elif self.path != f"/api/v1/servers/localhost/zones/{ZONE}.":
                    status = 404
                elif self.command == "PATCH":
                    status = zone._patch(*sent["rrsets"])
                self.send_response(status, f"for {key}")  # an error must not quote this
                self.end_headers()
                self.wfile.write(b"" if status == 204 else json.dumps(body).encode())

            do_GET = do_PATCH = answer  # noqa: N815

            def log_message(self, *_: object) -> None: ...

        return Handler
