"""The resolver of one node: from a question for a name to its answer. Pure.

    db                       the service of the job that asks (and its aliases): its one address
    db.shop, db.shop.cube    that of another job
    tasks.db…, 0.db…         addresses of its healthy tasks; of one slot, healthy or not
    _http._tcp.db…           where a port of that name is
    2.1.212.10.in-addr.arpa  0.db.shop.cube

Who asks is told by the address that a question comes from. For a task that shares no network with a
service, the service does not exist. Other names go upstream, unless they end in `cube`.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from functools import cached_property

import msgspec

from cube.model.ids import JobId
from cube.model.network.addressing import GATEWAY_NUMBER
from cube.network.core import dns
from cube.network.core.dns import Code, Question, RecordType
from cube.network.core.values import DnsClient, NodeNetwork, Service

_OURS = "cube"
_UNDER_OURS = ".cube"
_REVERSE = ".in-addr.arpa"
_PROTOCOLS = ("_tcp", "_udp")
_RANGE_BITS = 18  # of a /14; tasks have the first half of it


class Forward(enum.Enum):
    """Whom to ask instead: the packet goes there as it came."""

    UPSTREAM = "upstream"


def answer(
    packet: bytes, client: str, table: NameTable, *, is_tcp: bool = False
) -> bytes | Forward | None:
    """`client`: the address that the packet came from. None: it asks nothing, and gets no answer. Over TCP
    the caller reads and writes the two bytes of length in front."""
    question = dns.read(packet)
    if question is None:
        return None
    if isinstance(question, Code):
        return dns.refusal(packet, question)
    found = table.find(question, client)
    if isinstance(found, Forward):
        return found
    if isinstance(found, Code):
        return dns.reply(packet, question, found)
    return dns.reply(packet, question, Code.NO_ERROR, found, is_tcp=is_tcp)


def failed(packet: bytes) -> bytes | None:
    """For who asked what no upstream has answered: try again."""
    question = dns.read(packet)
    if isinstance(question, Question):
        return dns.reply(packet, question, Code.FAILED)
    return None if question is None else dns.refusal(packet, question)


class NameTable:
    """What a node knows of names. `before`: the last one; services that have not changed are taken from it
    with their records, so that a new table costs what has changed."""

    def __init__(self, network: NodeNetwork, before: NameTable | None = None) -> None:
        known = {} if before is None else before._entries
        self._askers = network.clients
        self._range = (_number(network.range.partition("/")[0]) or 0) >> _RANGE_BITS
        self._entries: dict[tuple[JobId, str], _Entry] = {}
        self._own: dict[JobId, dict[str, _Entry]] = {}
        self._jobs: dict[str, JobId] = {}  # of two with a name the first: the other one is deleted
        self._by_address: dict[str, _Entry] = {}
        for service in network.services:
            key = (service.job_id, service.group)
            entry = known.get(key)
            if entry is None or entry.service is not service:
                entry = _Entry(service)
            self._entries[key] = entry
            self._jobs.setdefault(service.job, service.job_id)
            self._by_address[service.address] = entry
            own = self._own.setdefault(service.job_id, {})
            for name in service.names:
                own[name] = entry

    def find(self, question: Question, address: str) -> Sequence[bytes] | Code | Forward:
        """Records, perhaps none; or why there are none; or who may know."""
        name, client = question.name, self._askers.get(address)
        is_ours = name == _OURS or name.endswith(_UNDER_OURS)
        # It was placed a moment ago, and this node has not heard of it yet.
        is_new = client is None and self._is_task(address)
        found = None
        if name.endswith(_REVERSE):
            found, is_ours = self._reverse(name)
        elif question.is_internet:
            found = self._named(name, client, is_task=is_new or client is not None)
        if is_new and (found is not None or "." not in name):
            return Code.FAILED  # and so it asks again
        if found is None:
            return self._unknown(name) if is_ours else Forward.UPSTREAM
        if client and found.networks.isdisjoint(client.networks):
            # A job `com` with a group `github` must not hide github.com from other jobs.
            return Code.NO_SUCH_NAME if is_ours else Forward.UPSTREAM
        if not found.is_there:
            return Code.NO_SUCH_NAME
        return found.of_kind(question.kind)

    def _named(self, name: str, client: DnsClient | None, *, is_task: bool) -> _Found | None:
        """First what the asker's own job calls so, were it `cube`. A host's process has full names."""
        own = None if client is None else self._own.get(client.job_id)
        found = None if own is None else _found(own.get, name)
        if found is None and name.endswith(_UNDER_OURS):
            found = _found(self._of_any, name.removesuffix(_UNDER_OURS))
        if found is None and is_task:
            found = _found(self._of_any, name)
        return found

    def _unknown(self, name: str) -> Sequence[bytes] | Code:
        """`cube` and `shop.cube` have no records, but names below them."""
        is_above = name == _OURS or name.removesuffix(_UNDER_OURS) in self._jobs
        return () if is_above else Code.NO_SUCH_NAME

    def _of_any(self, name: str) -> _Entry | None:
        """`db.shop`."""
        group, _, job = name.rpartition(".")
        job_id = self._jobs.get(job)
        return None if job_id is None else self._own[job_id].get(group)

    def _reverse(self, name: str) -> tuple[_Found | None, bool]:
        """And whether the address is of the cluster's range."""
        address = ".".join(reversed(name.removesuffix(_REVERSE).split(".")))
        number = _number(address)
        if number is None or number >> _RANGE_BITS != self._range:
            return None, False
        entry = self._by_address.get(address)
        if entry is not None:
            return _Found(entry.networks, pointers=(dns.pointer_record(entry.name),)), True
        client = self._askers.get(address)
        entry = None if client is None else self._entries.get((client.job_id, client.group))
        slot = None if entry is None else entry.slot_at.get(address)
        if entry is None or slot is None:
            return None, True
        record = dns.pointer_record(f"{slot}.{entry.name}")
        return _Found(entry.networks, pointers=(record,)), True

    def _is_task(self, address: str) -> bool:
        """An address that tasks may have."""
        number = _number(address)
        if number is None or number >> _RANGE_BITS != self._range:
            return False
        return not number >> _RANGE_BITS - 1 & 1 and number & 255 != GATEWAY_NUMBER


class _Found(msgspec.Struct, frozen=True, gc=False):
    """What a name has, by kind of record."""

    networks: frozenset[str]
    addresses: Sequence[bytes] = ()
    ports: Sequence[bytes] = ()
    pointers: Sequence[bytes] = ()
    is_there: bool = True  # False: the service is, but not this task or port of it

    def of_kind(self, kind: int) -> Sequence[bytes]:
        """None of a kind that the name does not have, such as AAAA: a refusal would hide the others from
        musl."""
        if kind == RecordType.A:
            return self.addresses
        if kind == RecordType.SRV:
            return self.ports
        if kind == RecordType.PTR:
            return self.pointers
        return (*self.addresses, *self.ports, *self.pointers) if kind == RecordType.ANY else ()


def _found(get: Callable[[str], _Entry | None], name: str) -> _Found | None:
    """`name` as get() knows it, or with one of the words in front that ask for more than the service."""
    entry = get(name)
    if entry is not None:
        return _Found(entry.networks, entry.addresses)
    first, _, rest = name.partition(".")
    if first.startswith("_") and first not in _PROTOCOLS:
        protocol, _, rest = rest.partition(".")
        entry = get(rest) if protocol in _PROTOCOLS else None
        if entry is None:
            return None
        records = entry.ports.get(f"{first}.{protocol}", ())
        return _Found(entry.networks, ports=records, is_there=bool(records))
    entry = get(rest)
    if entry is None:
        return None
    if first == "tasks":
        return _Found(entry.networks, entry.healthy)
    if first in _PROTOCOLS:
        return _Found(entry.networks)  # there are names below it
    if not first.isdecimal():
        return None
    record = entry.slots.get(first)
    return _Found(entry.networks, (record,) if record else (), is_there=record is not None)


class _Entry:
    """The records of a service, made when somebody asks for them first."""

    def __init__(self, service: Service) -> None:
        self.service = service
        self.networks = frozenset(service.networks)
        self.name = f"{service.group}.{service.job}.{_OURS}"

    @cached_property
    def addresses(self) -> tuple[bytes, ...]:
        address = self.service.address
        return (dns.address_record(address),) if address else self.healthy

    @cached_property
    def healthy(self) -> tuple[bytes, ...]:
        return tuple([dns.address_record(address) for address in self.service.healthy])

    @cached_property
    def slots(self) -> dict[str, bytes]:
        """The first one of a slot has its name."""
        tasks = reversed(self.service.tasks)
        return {str(slot): dns.address_record(address) for slot, address in tasks}

    @cached_property
    def slot_at(self) -> dict[str, int]:
        return {address: slot for slot, address in self.service.tasks}

    @cached_property
    def ports(self) -> dict[str, tuple[bytes, ...]]:
        """By `_http._tcp`."""
        found: dict[str, list[bytes]] = {}
        for port in self.service.ports:
            name = self.name if port.slot is None else f"{port.slot}.{self.name}"
            record = dns.service_record(name, port.port)
            found.setdefault(f"_{port.name}._{port.protocol}", []).append(record)
        return {name: tuple(records) for name, records in found.items()}


def _number(address: str) -> int | None:
    """None: it is not an IPv4 address."""
    try:
        octets = dns.octets(address)
    except ValueError:
        return None
    return int.from_bytes(octets, "big") if len(octets) == 4 else None
