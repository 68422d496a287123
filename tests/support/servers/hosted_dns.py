"""Imitations of the DNS APIs of Cloudflare, Hetzner and DigitalOcean. No real account was used.

Each class lists the rules that it takes from its provider's published description. Run as a module,
this is Cube's DNS process, with all requests sent to the imitation at $CUBE_TEST_DNS_API.
"""

import http.server
import itertools
import json
import os
import re
import threading
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

ZONE = "example.test"
TOKEN = "t" * 64
PAGE_MAX = 3  # lower than any provider's limit, so that most tests need several pages
# The 30 actions in dns-lexicon's tests/fixtures/cassettes/hetzner took this long. The worst are first.
HETZNER_ACTIONS_S = (17, 15, 13, 9, 8, 7, 6, *[5] * 5, *[4] * 6, *[3] * 7, *[2] * 5)
REQUEST_S = 0.1  # an assumption
Tree = dict[str, Any]


class Refused(Exception):
    """An error response. Its argument is the status."""


@dataclass(frozen=True)
class Entry:
    name: str
    type: str
    value: str  # a CNAME's has no final dot
    ttl_s: int
    is_proxied: bool = False


@dataclass(frozen=True)
class Action:
    key: tuple[str, str]  # the set's name and type
    before: list[Entry]
    end_s: float


class Imitation:
    """A zone behind an HTTP server on loopback. `history` has its entries after each change.

    `now_s` is a virtual clock. Each request advances it, and so does the client instead of sleeping.
    """

    ttl_s_min = 60
    limit_headers: dict[str, str] = {}

    def __init__(self) -> None:
        self.entries: dict[str, Entry] = {}
        self.history: list[list[Entry]] = []
        self.now_s = 0.0
        self.requests = 0
        self.requests_max = 10_000
        self.is_read_only = False
        self.credentials = f"auth_token={TOKEN}\n"
        self._ids = map(str, itertools.count(1))
        self._server = http.server.HTTPServer(("127.0.0.1", 0), self._handler())
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        threading.Thread(target=self._server.serve_forever, args=[0.01], daemon=True).start()

    def add(self, name: str, kind: str, value: str, *, is_proxied: bool = False) -> None:
        ttl_s = 1 if is_proxied else 300
        self.entries[next(self._ids)] = Entry(name, kind, value.rstrip("."), ttl_s, is_proxied)

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()

    def answer(self, method: str, path: str, page: int, body: Tree) -> Tree:
        raise NotImplementedError

    def _store(self, entry: Entry, id_: str = "") -> None:
        """Add or replace an entry. A CNAME excludes all others at its name (RFC 1034 §3.6.2)."""
        others = [one for key, one in self.entries.items() if one.name == entry.name and key != id_]
        is_mixed = others and "CNAME" in {one.type for one in (entry, *others)}
        is_repeated = any((one.type, one.value) == (entry.type, entry.value) for one in others)
        if is_mixed or is_repeated or not self._accepts_ttl(entry.ttl_s):
            raise Refused(422)
        self.entries[id_ or next(self._ids)] = entry

    def _accepts_ttl(self, ttl_s: int) -> bool:
        return ttl_s >= self.ttl_s_min

    def _respond(self, method: str, target: str, token: str, body: Tree) -> tuple[int, Tree]:
        if target.startswith("/sleep/"):
            self.now_s += float(target.removeprefix("/sleep/"))
            return 200, {}
        self.now_s += REQUEST_S
        self.requests += 1
        url = urlsplit(target)
        before = dict(self.entries)
        try:
            if self.requests > self.requests_max:
                raise Refused(429)
            if token != f"Bearer {TOKEN}":
                raise Refused(401)
            if method != "GET" and self.is_read_only:
                raise Refused(403)
            page = int(dict(parse_qsl(url.query)).get("page", 1))
            answer = self.answer(method, unquote(url.path), page, body)
        except Refused as refused:
            self.entries = before
            return refused.args[0], {"errors": []}
        if self.entries != before:
            self.history.append(list(self.entries.values()))
        return 200, answer

    def _handler(self) -> type[http.server.BaseHTTPRequestHandler]:
        zone = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def answer(self) -> None:
                sent = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}")
                token = self.headers["Authorization"]
                status, body = zone._respond(self.command, self.path, token, sent)
                self.send_response(status)
                for name, value in zone.limit_headers.items() if status == 429 else ():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(json.dumps(body).encode())

            do_GET = do_POST = do_PATCH = do_DELETE = answer  # noqa: N815

            def log_message(self, *_: object) -> None: ...

        return Handler


def _page(items: list[Tree], page: int) -> tuple[list[Tree], int]:
    """Return one page of the items, and the number of the last page."""
    return items[(page - 1) * PAGE_MAX :][:PAGE_MAX], max(1, -(-len(items) // PAGE_MAX))


def _label(name: str) -> str:
    return "@" if name == ZONE else name.removesuffix(f".{ZONE}")


def _full_name(label: str) -> str:
    return ZONE if label == "@" else f"{label}.{ZONE}"


class Cloudflare(Imitation):
    """https://developers.cloudflare.com/api/resources/dns/subresources/records/

    A TTL is 1, for automatic, or at least 60. A record is not `proxied` unless it says so. A batch
    is one transaction, with deletions first. For Retry-After, see
    https://developers.cloudflare.com/fundamentals/api/reference/limits/.
    """

    limit_headers = {"Retry-After": "120"}

    def _accepts_ttl(self, ttl_s: int) -> bool:
        return ttl_s == 1 or super()._accepts_ttl(ttl_s)

    def answer(self, method: str, path: str, page: int, body: Tree) -> Tree:
        listed: list[Tree] = []
        match method, path.removeprefix("/client/v4/").split("/"):
            case "GET", ["zones"]:
                listed = [{"id": "z", "name": ZONE}]
            case "GET", ["zones", "z", "dns_records"]:
                listed = [
                    {"id": id_, "name": one.name, "type": one.type, "content": one.value}
                    | {"ttl": one.ttl_s, "proxied": one.is_proxied}
                    for id_, one in self.entries.items()
                ]
            case "POST", ["zones", "z", "dns_records"]:
                self._post(body)
            case "POST", ["zones", "z", "dns_records", "batch"]:
                for deleted in body["deletes"]:
                    del self.entries[deleted["id"]]
                for posted in body["posts"]:
                    self._post(posted)
            case "PATCH", ["zones", "z", "dns_records", id_]:
                self._store(replace(self.entries[id_], ttl_s=body["ttl"]), id_)
            case "DELETE", ["zones", "z", "dns_records", id_]:
                del self.entries[id_]
            case _:
                raise Refused(404)
        result, pages = _page(listed, page)
        return {
            "success": True,
            "result": result,
            "result_info": {"page": page, "total_pages": pages},
        }

    def _post(self, body: Tree) -> None:
        is_proxied = body.get("proxied", False)
        if is_proxied and body["type"] == "TXT":
            raise Refused(400)
        self._store(Entry(body["name"], body["type"], body["content"], body["ttl"], is_proxied))


class Hetzner(Imitation):
    """https://docs.hetzner.cloud/reference/cloud#zone-rrset-actions

    A set has one TTL, of at least 60. `add_records` creates a set, and must not give an existing one
    another TTL. `remove_records` deletes a set that becomes empty. The apex is `@`, a TXT value is
    quoted, and a name without a final dot is relative. Actions run side by side in the background, and
    a set is listed as it was until its actions have ended.
    """

    def __init__(self) -> None:
        super().__init__()
        self.durations_s = itertools.cycle(HETZNER_ACTIONS_S)
        self._actions: list[Action] = []

    def _running(self) -> list[Action]:
        return [action for action in self._actions if action.end_s > self.now_s]

    def _status(self, id_: int) -> Tree:
        is_running = self._actions[id_].end_s > self.now_s
        return {"action": {"id": id_, "status": "running" if is_running else "success"}}

    def answer(self, method: str, path: str, page: int, body: Tree) -> Tree:
        match method, path.removeprefix("/v1/zones/").split("/"):
            case "GET", [name] if name == ZONE:
                return {"zone": {"id": 1}}
            case "GET", ["actions", id_]:
                return self._status(int(id_))
            case "GET", ["1", "rrsets"]:
                rrsets, pages = _page(self._rrsets(), page)
                return {
                    "rrsets": rrsets,
                    "meta": {"pagination": {"page": page, "last_page": pages}},
                }
            case "POST", ["1", "rrsets", label, kind, "actions", action] if label:
                self._act(_full_name(label), kind, action, body)
                return self._status(len(self._actions) - 1)
        raise Refused(404)

    def _rrsets(self) -> list[Tree]:
        sets: dict[tuple[str, str], Tree] = {}
        former = {action.key: action.before for action in reversed(self._running())}
        settled = [one for one in self.entries.values() if (one.name, one.type) not in former]
        for one in itertools.chain(settled, *former.values()):
            empty = {"name": _label(one.name), "type": one.type, "ttl": one.ttl_s, "records": []}
            value = f"{one.value}." if one.type == "CNAME" else one.value
            sets.setdefault((one.name, one.type), empty)["records"].append({"value": value})
        return list(sets.values())

    def _act(self, name: str, kind: str, action: str, body: Tree) -> None:
        old = {
            id_: one for id_, one in self.entries.items() if (one.name, one.type) == (name, kind)
        }
        ttls_s = {one.ttl_s for one in old.values()}
        values = [_target(kind, record["value"]) for record in body.get("records", ())]
        if not old and action != "add_records":
            raise Refused(404)
        if action == "add_records":
            ttls_s |= {body["ttl"]} if "ttl" in body else set()
        if len(ttls_s) != 1 or (kind == "TXT" and not all(one[0] == '"' for one in values)):
            raise Refused(422)
        if any(running.key == (name, "CNAME") for running in self._running()):
            raise Refused(422)
        for id_, one in old.items():
            if action == "change_ttl":
                self._store(replace(one, ttl_s=body["ttl"]), id_)
            elif action == "set_records" or (action == "remove_records" and one.value in values):
                del self.entries[id_]
        for value in values if action != "remove_records" else ():
            self._store(Entry(name, kind, value, min(ttls_s)))
        end_s = self.now_s + next(self.durations_s)
        self._actions.append(Action((name, kind), list(old.values()), end_s))


def _target(kind: str, value: str) -> str:
    if kind != "CNAME":
        return value
    return value.removesuffix(".") if value.endswith(".") else _full_name(value)


class DigitalOcean(Imitation):
    """https://docs.digitalocean.com/reference/api/digitalocean/#tag/Domain-Records

    A TTL is at least 30. The apex is `@`. An update must repeat the record's `type`. A CNAME's data
    must end with a dot, but is listed without it. A rate limit's response has Retry-After.
    """

    ttl_s_min = 30
    limit_headers = {"Retry-After": "120"}

    def answer(self, method: str, path: str, page: int, body: Tree) -> Tree:
        match method, path.removeprefix(f"/v2/domains/{ZONE}").split("/"):
            case "GET", [""]:
                pass
            case "GET", ["", "records"]:
                listed = [
                    {"id": id_, "name": _label(one.name), "type": one.type}
                    | {"data": one.value, "ttl": one.ttl_s}
                    for id_, one in self.entries.items()
                ]
                records, pages = _page(listed, page)
                links = {"pages": {"next": f"{path}?page={page + 1}"}} if page < pages else {}
                return {"domain_records": records, "links": links}
            case "POST", ["", "records"]:
                kind, data = body["type"], body["data"]
                if not body["name"] or (kind == "CNAME" and not data.endswith(".")):
                    raise Refused(422)
                self._store(Entry(_full_name(body["name"]), kind, _target(kind, data), body["ttl"]))
            case "PATCH", ["", "records", id_] if body["type"] == self.entries[id_].type:
                self._store(replace(self.entries[id_], ttl_s=body["ttl"]), id_)
            case "DELETE", ["", "records", id_]:
                del self.entries[id_]
            case _:
                raise Refused(404)
        return {}


IMITATIONS: dict[str, type[Imitation]] = {
    "cloudflare": Cloudflare,
    "hetzner": Hetzner,
    "digitalocean": DigitalOcean,
}


def main() -> None:
    import requests
    from lexicon._private.providers import hetzner

    from cube.sites.adapters.zones import calling

    send = requests.request

    def redirected(method: str, url: str, **options: Any) -> requests.Response:
        return send(
            method, re.sub(r"https://[^/]+", os.environ["CUBE_TEST_DNS_API"], url), **options
        )

    requests.request = redirected  # type: ignore[assignment]
    hetzner.sleep = lambda seconds: redirected("POST", f"https://clock/sleep/{seconds}")
    calling.main()


if __name__ == "__main__":
    main()
