"""List and write records by the rules of each hosted provider.

dns-lexicon's generic calls know nothing of record sets, Cloudflare's proxy or the zone's apex. For
the three providers that have a class here, it only authenticates and sends the requests.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from cube.model.dns import DnsError, Record, RecordType
from cube.sites.adapters.zones.zone import ZoneError

PAGES_MAX = 200
CLOUDFLARE_AUTOMATIC_TTL_S = 300  # what its TTL of 1 stands for

Row = dict[str, Any]  # a record's `name`, `type`, `content` and `ttl`, and the provider's own keys
Rows = Mapping[Record, Row]  # the records of one name


class Rules:
    """dns-lexicon's generic calls. `config` is the dictionary from which its module reads the TTL."""

    works_in_background = False  # if so, `put` and `delete` return early, and `rows` waits for them

    def __init__(self, provider: Any, config: dict[str, Any]) -> None:
        self._provider = provider
        self._config = config
        self._zone: str = config["domain"]

    def rows(self) -> list[Row]:
        """Return all records of the zone."""
        return list(self._provider.list_records())

    def put(
        self, name: str, wanted: Collection[Record], rows: Rows, model: Rows, ttl_s: int
    ) -> None:
        """Make sure that the name has `wanted`, which is its whole future set of one type.

        This may remove the set's other records too. `model` holds the records by which visitors
        have reached the name so far, which may be a wildcard's.
        """
        for record in wanted:
            if record not in rows:
                self.create(name, record.type, record.value, ttl_s)

    def create(self, name: str, kind: RecordType, content: str, ttl_s: int) -> None:
        self._config["ttl"] = ttl_s
        self._provider.create_record(kind.value, name, content)

    def delete(self, name: str, row: Row) -> None:
        self._provider.delete_record(None, row["type"], name, row["content"])

    def replace_alias(self, name: str, alias: Row, wanted: Collection[Record], ttl_s: int) -> bool:
        """Replace a CNAME in one step, or return False if the provider cannot."""
        return False

    def wait(self) -> None:
        """Wait for the changes that are being made in the background."""

    def _label(self, name: str) -> str:
        return "@" if name == self._zone else name.removesuffix(f".{self._zone}")

    def _pages(self, path: str, per_page: int) -> Iterator[tuple[int, Any]]:
        for page in range(1, PAGES_MAX + 1):
            yield page, self._provider._get(path, {"page": page, "per_page": per_page})
        raise ZoneError(DnsError.REJECTED, "the zone has too many records")


class Cloudflare(Rules):
    """See https://developers.cloudflare.com/api/resources/dns/subresources/records/."""

    @property
    def _path(self) -> str:
        return f"/zones/{self._provider.domain_id}/dns_records"

    def rows(self) -> list[Row]:
        rows = []
        for page, answer in self._pages(self._path, 1_000):
            rows += [row | {"ttl": self._ttl_s(row)} for row in answer["result"]]
            if page >= answer["result_info"]["total_pages"]:
                break
        return rows

    def _ttl_s(self, row: Row) -> int:
        if row.get("proxied"):
            return 0  # visitors cache only Cloudflare's own addresses
        return CLOUDFLARE_AUTOMATIC_TTL_S if row["ttl"] == 1 else int(row["ttl"])

    def _body(self, name: str, record: Record, model: Collection[Row], ttl_s: int) -> Row:
        body = {"type": record.type.value, "name": name, "content": record.value, "ttl": ttl_s}
        is_proxied = record.type is not RecordType.TXT and any(row.get("proxied") for row in model)
        return body | ({"proxied": True, "ttl": 1} if is_proxied else {})

    def put(
        self, name: str, wanted: Collection[Record], rows: Rows, model: Rows, ttl_s: int
    ) -> None:
        for record in wanted:
            if record not in rows:
                self._provider._post(self._path, self._body(name, record, model.values(), ttl_s))
            elif rows[record]["ttl"] not in (0, ttl_s) and record.type is not RecordType.TXT:
                self._provider._patch(f"{self._path}/{rows[record]['id']}", {"ttl": ttl_s})

    def delete(self, name: str, row: Row) -> None:
        self._provider._delete(f"{self._path}/{row['id']}")

    def replace_alias(self, name: str, alias: Row, wanted: Collection[Record], ttl_s: int) -> bool:
        posts = [self._body(name, record, [alias], ttl_s) for record in wanted]
        batch = {"deletes": [{"id": alias["id"]}], "posts": posts}
        self._provider._post(f"{self._path}/batch", batch)
        return True


class DigitalOcean(Rules):
    """See https://docs.digitalocean.com/reference/api/digitalocean/#tag/Domain-Records."""

    @property
    def _path(self) -> str:
        return f"/domains/{self._zone}/records"

    def rows(self) -> list[Row]:
        rows = []
        for _, answer in self._pages(self._path, 200):
            rows += [self._row(record) for record in answer["domain_records"]]
            if "next" not in answer.get("links", {}).get("pages", {}):
                break
        return rows

    def _row(self, record: Row) -> Row:
        content = record["data"]
        if record["type"] == RecordType.CNAME:  # it is listed without the dot that it needs
            content = f"{self._zone if content == '@' else content.removesuffix('.')}."
        return record | {"name": f"{record['name']}.{self._zone}", "content": content}

    def put(
        self, name: str, wanted: Collection[Record], rows: Rows, model: Rows, ttl_s: int
    ) -> None:
        for record in wanted:
            if record not in rows:
                self.create(name, record.type, _content(record), ttl_s)
            elif rows[record]["ttl"] != ttl_s and record.type is not RecordType.TXT:
                body = {"type": record.type.value, "ttl": ttl_s}
                self._provider._patch(f"{self._path}/{rows[record]['id']}", body)

    def create(self, name: str, kind: RecordType, content: str, ttl_s: int) -> None:
        body = {"type": kind.value, "name": self._label(name), "data": content, "ttl": ttl_s}
        self._provider._post(self._path, body)

    def delete(self, name: str, row: Row) -> None:
        self._provider._delete(f"{self._path}/{row['id']}")


class Hetzner(Rules):
    """See https://docs.hetzner.cloud/reference/cloud#zone-rrset-actions.

    Like Hetzner's own external-dns-hetzner-webhook, this starts many actions before it waits.
    """

    works_in_background = True

    def __init__(self, provider: Any, config: dict[str, Any]) -> None:
        super().__init__(provider, config)
        self._actions: list[int] = []

    def wait(self) -> None:
        ids, self._actions = self._actions, []
        actions = map(self._provider._get_action, ids)
        successes = [self._provider._wait_for_action(action) for action in actions]
        if not all(successes):
            raise ZoneError(DnsError.NOT_APPLIED)

    def rows(self) -> list[Row]:
        self.wait()
        rows = []
        for page, answer in self._pages(f"/{self._provider.domain_id}/rrsets", 100):
            rows += [
                rrset | {"name": f"{rrset['name']}.{self._zone}", "content": record["value"]}
                for rrset in answer["rrsets"]
                for record in rrset["records"]
            ]
            if page >= answer["meta"]["pagination"]["last_page"]:
                break
        return rows

    def _act(self, name: str, kind: str, action: str, body: Row) -> None:
        path = f"/{self._provider.domain_id}/rrsets/{self._label(name)}/{kind}/actions/{action}"
        self._actions.append(self._provider._post(path, body)["action"]["id"])
        if kind == RecordType.CNAME:  # no other record can be added while it exists
            self.wait()

    def put(
        self, name: str, wanted: Collection[Record], rows: Rows, model: Rows, ttl_s: int
    ) -> None:
        [kind] = {record.type for record in wanted}
        present = {record: row for record, row in rows.items() if record.type is kind}
        values = (present[one]["content"] if one in present else _content(one) for one in wanted)
        records = [{"value": _quoted(kind, value)} for value in values]
        if not present:
            self._act(name, kind, "add_records", {"ttl": ttl_s, "records": records})
            return
        if present.keys() != set(wanted):
            self._act(name, kind, "set_records", {"records": records})
        if kind is not RecordType.TXT and any(row["ttl"] != ttl_s for row in present.values()):
            self._act(name, kind, "change_ttl", {"ttl": ttl_s})

    def create(self, name: str, kind: RecordType, content: str, ttl_s: int) -> None:
        self._act(name, kind, "add_records", {"ttl": ttl_s, "records": [{"value": content}]})

    def delete(self, name: str, row: Row) -> None:
        self._act(name, row["type"], "remove_records", {"records": [{"value": row["content"]}]})


def _content(record: Record) -> str:
    return f"{record.value}." if record.type is RecordType.CNAME else record.value


def _quoted(kind: RecordType, value: str) -> str:
    return f'"{value}"' if kind is RecordType.TXT and not value.startswith('"') else value


def rules_for(provider: Any, config: dict[str, Any]) -> Rules:
    """Return the rules for an authenticated module of dns-lexicon's."""
    name = config["provider_name"]
    if name == "hetzner":  # a token for the former DNS Console selects another implementation
        inner = provider._hetzner_impl
        is_current = type(inner).__name__ == "HetznerCloud"
        return Hetzner(inner, config) if is_current else Rules(provider, config)
    kinds = {"cloudflare": Cloudflare, "digitalocean": DigitalOcean}
    return kinds.get(name, Rules)(provider, config)
