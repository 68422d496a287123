"""A zone at a hosted provider, reached through one of dns-lexicon's modules.

The modules are used without lexicon's Client, which would guess the zone with the help of the public
suffix list, and would read options from the environment.
"""

import argparse
import contextlib
import difflib
import functools
import importlib
import ipaddress
import pkgutil
import socket
from collections.abc import Iterator, Sequence
from http import HTTPStatus
from typing import Any

import requests
import tldextract
from lexicon._private import providers
from lexicon.config import ConfigResolver
from lexicon.exceptions import AuthenticationError
from lexicon.interfaces import Provider

from cube.model.dns import RFC2136, DnsError, DnsSettings, Record, RecordType
from cube.model.units import whole_number
from cube.sites.adapters.zones.hosted_rules import Row, Rows, rules_for
from cube.sites.adapters.zones.zone import REQUEST_TIMEOUT_S, ZoneError, covering_wildcard
from cube.sites.core.dns_interface import Change, Listing

# `auto` runs programs to guess a provider, `ddns` hides errors, and `localzone` edits a file.
LEFT_OUT = frozenset({"auto", "ddns", "localzone"})
# These modules ignore a missing library until they use it.
_LIBRARIES = {
    "gransy": "zeep",
    "oci": "oci",
    "qcloud": "tencentcloud",
    "route53": "boto3",
    "softlayer": "SoftLayer",
    # The single executable has no XML parser.
    **dict.fromkeys(("namecheap", "namesilo", "plesk", "zonomi"), "pyexpat"),
}
RETRY_AFTER_S = 10  # after a rate limit, unless the provider says how long to wait
RETRY_AFTER_S_MAX = 300
_HTTP_ERRORS = {401: DnsError.DENIED, 403: DnsError.DENIED, 404: DnsError.NO_ZONE}


def provider_names() -> list[str]:
    return sorted({one.name for one in pkgutil.iter_modules(providers.__path__)} - LEFT_OUT)


class HostedZone:
    """A Zone whose `options` are the provider module's own, such as `auth_token`."""

    def __init__(self, settings: DnsSettings, options: dict[str, str]) -> None:
        provider = settings.provider
        zone = settings.zone
        if provider not in (names := provider_names()):
            near = difflib.get_close_matches(provider, [*names, RFC2136], n=1)
            raise ZoneError(DnsError.UNKNOWN_PROVIDER, f"did you mean {near[0]}?" if near else "")
        _stay_offline()
        self._zone = zone
        self._general: dict[str, Any] = {
            "provider_name": provider,
            "domain": zone,
            "ttl": settings.ttl_s,
        }
        self._rows: list[Row] | None = None
        with _translated(DnsError.NO_LIBRARY):
            if provider in _LIBRARIES:
                importlib.import_module(_LIBRARIES[provider])
            kind = importlib.import_module(f"{providers.__name__}.{provider}").Provider
        parser = argparse.ArgumentParser()
        kind.configure_parser(parser)
        known = vars(parser.parse_args([]))
        accepted = ", ".join(known)
        if options.keys() - known.keys():
            raise ZoneError(DnsError.BAD_SECRET, accepted)
        self._general[provider] = known | options
        resolver = ConfigResolver()  # type: ignore[no-untyped-call]
        with _translated(DnsError.BAD_SECRET, accepted):
            module: Provider = kind(resolver.with_dict(self._general))
        with _translated(DnsError.DENIED):
            module.authenticate()
        self._rules = rules_for(module, self._general)

    def read(self, name: str) -> Listing:
        if (listing := self._listing(name)).records:
            return listing
        owners = {self._full_name(row["name"]) for row in self._rows or ()}
        wildcard = covering_wildcard(name, self._zone, owners.__contains__, self._listing)
        return Listing(wildcard=wildcard)

    def _listing(self, name: str) -> Listing:
        rows = self._rows_of(name)
        ttls = (row.get("ttl") for record, row in rows.items() if record.type is not RecordType.TXT)
        ttl_s = max((int(ttl) for ttl in map(str, ttls) if ttl.isdecimal()), default=0)
        return Listing(tuple(sorted(rows)), ttl_s)

    def begin(self, changes: Sequence[Change]) -> None:
        if not self._rules.works_in_background or len(changes) < 2:
            return
        try:
            with _translated(DnsError.REJECTED):
                for change in changes:
                    self._start(change)
                self._rules.wait()
        except ZoneError as error:  # `change` meets it again, for the name that it concerns
            if error.listing.retry_after_s:
                raise
        finally:
            self._rows = None

    def _start(self, change: Change) -> None:
        """Send the part of the change that depends on no other part."""
        rows = self._rows_of(change.name)
        if not change.add:
            for record in filter(rows.__contains__, change.remove):
                self._rules.delete(change.name, rows[record])
        elif not any(record.type is RecordType.CNAME for record in rows):
            self._put(change, rows, rows)

    def _is_made(self, change: Change) -> bool:
        found = self._listing(change.name)
        has_added = set(change.add).issubset(found.records) and found.ttl_s == change.ttl_s
        return (has_added or not change.add) and set(change.remove).isdisjoint(found.records)

    def change(self, change: Change) -> None:
        if self._rules.works_in_background and self._is_made(change):
            return
        name = change.name
        rows = self._rows_of(name)
        wildcard = self.read(name).wildcard
        model = self._rows_of(wildcard.name) if wildcard else rows
        removed = [record for record in change.remove if record in rows]
        alias = next((rows[record] for record in removed if record.type is RecordType.CNAME), None)
        try:
            with _translated(DnsError.REJECTED):
                if alias and change.add:
                    self._replace_alias(change, alias, model)
                else:
                    self._put(change, rows, model)
                if not removed:
                    return
                rows = self._checked_rows(change) if change.add else rows
                for record in filter(rows.__contains__, removed):
                    self._rules.delete(name, rows[record])
        finally:
            self._rows = None

    def _put(self, change: Change, rows: Rows, model: Rows) -> None:
        wanted = sorted({*rows, *change.add}.difference(change.remove))
        for kind in sorted({record.type for record in change.add}):
            records = [record for record in wanted if record.type is kind]
            self._rules.put(change.name, records, rows, model, change.ttl_s)

    def _checked_rows(self, change: Change) -> Rows:
        """List the name again, because some modules ignore errors, and it must keep an address."""
        self._rows = None
        rows = self._rows_of(change.name)
        if set(change.add).difference(rows):
            raise ZoneError(DnsError.NOT_APPLIED)
        return rows

    def _replace_alias(self, change: Change, alias: Row, model: Rows) -> None:
        if self._rules.replace_alias(change.name, alias, change.add, change.ttl_s):
            return
        # Nothing can be added next to a CNAME, so it must go first, and come back after a failure.
        self._rules.delete(change.name, alias)
        try:
            self._put(change, {}, model)
            self._checked_rows(change)
        except Exception:
            ttl_s = alias.get("ttl") or change.ttl_s
            self._rules.create(change.name, RecordType.CNAME, alias["content"], ttl_s)
            raise

    def _rows_of(self, name: str) -> Rows:
        """Return the name's records, each with the provider's own description of it."""
        found = {}
        with _translated(DnsError.REJECTED):
            if self._rows is None:  # one listing serves all names, which spares the rate limit
                self._rows = self._rules.rows()
            for row in self._rows:
                owner = self._full_name(row["name"])
                if row["type"] == "NS" and owner != self._zone and f".{name}".endswith(f".{owner}"):
                    raise ZoneError(DnsError.DELEGATED)
                if owner == name and row["type"] in RecordType.__members__:
                    found[_record(RecordType(row["type"]), row["content"])] = row
        return found

    def _full_name(self, text: str) -> str:
        name = text.lower().replace("\\052", "*").strip(".").removeprefix("@").strip(".")
        return name if f".{name}".endswith(f".{self._zone}") else f"{name}.{self._zone}".lstrip(".")


def _record(kind: RecordType, content: str) -> Record:
    if kind is RecordType.TXT:
        return Record(kind, content.strip('"'))
    if kind is RecordType.CNAME:
        return Record(kind, content.lower().removesuffix("."))
    return Record(kind, str(ipaddress.ip_address(content)))


def _stay_offline() -> None:
    """Make the modules use the bundled public suffix list, and give their requests a timeout."""
    extractor = tldextract.TLDExtract(cache_dir=None, suffix_list_urls=())
    tldextract.extract = extractor  # type: ignore[assignment]
    socket.setdefaulttimeout(REQUEST_TIMEOUT_S)
    session: Any = requests.Session
    session.request = functools.partialmethod(session.request, timeout=REQUEST_TIMEOUT_S)


@contextlib.contextmanager
def _translated(otherwise: DnsError, detail: str = "") -> Iterator[None]:
    """Turn a module's exception into a ZoneError. Many modules raise a plain Exception."""
    try:
        yield
    except ZoneError:
        raise
    except Exception as error:  # noqa: BLE001
        raise _explained(error, otherwise) or ZoneError(otherwise, detail) from None


def _explained(error: BaseException | None, otherwise: DnsError) -> ZoneError | None:
    """Classify an exception. Some modules wrap a network error, so its cause comes first."""
    match error:
        case None:
            return None
        case requests.HTTPError():
            status = 0 if error.response is None else error.response.status_code
            if error.response is not None and status == HTTPStatus.TOO_MANY_REQUESTS:
                wait = error.response.headers.get("Retry-After", "")
                wait_s = min(whole_number(wait, 6) or RETRY_AFTER_S, RETRY_AFTER_S_MAX)
                return ZoneError(DnsError.REJECTED, f"HTTP {status}", wait_s)
            is_bad_login = status == 400 and otherwise is DnsError.DENIED  # a truncated token, say
            kind = otherwise if is_bad_login else _HTTP_ERRORS.get(status, DnsError.REJECTED)
            return ZoneError(kind, f"HTTP {status}" if status else "")
        case requests.Timeout():
            return ZoneError(DnsError.TIMEOUT)
        case requests.exceptions.SSLError():
            return ZoneError(DnsError.UNREACHABLE, "its certificate is not trusted")
        case requests.ConnectionError() | ConnectionError() | socket.gaierror():
            return ZoneError(DnsError.UNREACHABLE)
        case ImportError():
            return ZoneError(DnsError.NO_LIBRARY, error.name or "")
        case _:
            denied = ZoneError(DnsError.DENIED) if isinstance(error, AuthenticationError) else None
            return _explained(error.__cause__ or error.__context__, otherwise) or denied
