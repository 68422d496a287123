"""A node's DNS resolver, as a pure function from query to answer.

    db                       the address of a service (or alias) in the client's own job, or
                             else in the only other job that has it on a shared network
    shop-db-1, 3f2a9c1d7b40  the address of a task, by its name in Compose or its host name
    db.shop, db.shop.cube    the address of a service in another job
    db.NETWORK               the same as `db`, but only on that network
    tasks.db…                the addresses of the service's healthy tasks
    0.db…                    the address of the task in slot 0, even if it is unhealthy
    _http._tcp.db…           the SRV records of the named port
    2.1.212.10.in-addr.arpa  the name of the task with that address, such as 0.db.shop.cube

Clients are identified by source address. A service does not exist for tasks that share no network
with it. Other names are forwarded upstream, unless they end in `cube`. A task that asks for its own
service by a short name gets its own address first.

A service's address is its virtual one, or those of its tasks (see cube.network.core.forwarding).
Programs on the host always get the virtual one, because nothing is forwarded for them.
"""

import enum
import ipaddress
from collections.abc import Callable, Sequence
from functools import cached_property

import msgspec

from cube.model.ids import JobId
from cube.model.network.addressing import GATEWAY_NUMBER
from cube.network.core import dns
from cube.network.core.dns import Code, Question, RecordType
from cube.network.core.job_plan import is_ingress_network
from cube.network.core.values import DnsClient, NodeNetwork, Service

_DOMAIN = "cube"
_DOMAIN_SUFFIX = ".cube"
_REVERSE = ".in-addr.arpa"
_PROTOCOLS = ("_tcp", "_udp")
PEERS_MAX = 12  # other tasks in the answer for a task's own service, so that it fits in 512 bytes
_RANGE_BITS = 18  # host bits of the /14 range, whose first half is for tasks


class Forward(enum.Enum):
    """The server to which a query should be forwarded unchanged."""

    UPSTREAM = "upstream"
    # Another job has this name, but may use it only if it is not a public name.
    UPSTREAM_FIRST = "upstream_first"


def answer(
    packet: bytes, client: str, table: NameTable, *, is_tcp: bool = False, is_public: bool = True
) -> bytes | Forward | None:
    """Return the reply to a query from the address `client`, or where to forward the query.

    Return None if the packet is not a query. For TCP, the caller handles the two-byte length
    prefix. `is_public` is False once the name is known not to exist upstream.
    """
    question = dns.read(packet)
    if question is None:
        return None
    if isinstance(question, Code):
        return dns.error_reply(packet, question)
    records = table.find(question, client, is_public=is_public)
    if isinstance(records, Forward):
        return records
    if isinstance(records, Code):
        return dns.reply(packet, question, records)
    is_ordered = isinstance(records, _Ordered)
    return dns.reply(packet, question, Code.NO_ERROR, records, is_tcp=is_tcp, is_ordered=is_ordered)


def failed(packet: bytes) -> bytes | None:
    """Build a SERVFAIL reply for a query that no upstream server answered.

    This reply makes the client retry.
    """
    question = dns.read(packet)
    if isinstance(question, Question):
        return dns.reply(packet, question, Code.FAILED)
    return None if question is None else dns.error_reply(packet, question)


class NameTable:
    """The DNS names known to a node.

    Unchanged services and their records are reused from `before`, the previous table, so the cost
    of a new table depends on what changed.
    """

    def __init__(self, network: NodeNetwork, before: NameTable | None = None) -> None:
        known = {} if before is None else before._entries
        self._clients = network.clients
        self._range = (_address_to_int(network.range.partition("/")[0]) or 0) >> _RANGE_BITS
        self._entries: dict[tuple[JobId, str], _Entry] = {}
        self._own: dict[JobId, dict[str, _Entry]] = {}
        self._of_job: dict[JobId, list[_Entry]] = {}
        # if two jobs have the same name, use the first, because the second is a deleted job
        self._jobs: dict[str, JobId] = {}
        self._by_address: dict[str, _Entry] = {}
        for service in network.services:
            key = (service.job_id, service.group)
            entry = known.get(key)
            if entry is None or entry.service is not service:
                entry = _Entry(service)
            self._entries[key] = entry
            self._jobs.setdefault(service.job, service.job_id)
            self._by_address[service.address] = entry
            self._of_job.setdefault(service.job_id, []).append(entry)
            own = self._own.setdefault(service.job_id, {})
            for name in service.names:
                own[name] = entry

    def find(
        self, question: Question, address: str, *, is_public: bool = True
    ) -> Sequence[bytes] | Code | Forward:
        """Return the matching records (possibly none), an error code, or where to forward the query."""
        name = question.name
        client = self._clients.get(address)
        if client is not None and client.links:
            name = dict(client.links).get(name, name)
        is_cluster_name = name == _DOMAIN or name.endswith(_DOMAIN_SUFFIX)
        # The client may be a task that was just placed and is not yet known to this node.
        is_new = client is None and self._is_task(address)
        records = None
        if name.endswith(_REVERSE):
            records, is_cluster_name = self._reverse(name)
        elif question.is_internet:
            records = self._lookup_name(name, address, is_task=is_new or client is not None)
        if is_new and (records is not None or "." not in name):
            return Code.FAILED  # SERVFAIL makes the client retry
        is_hidden = bool(records and client and records.networks.isdisjoint(client.networks))
        # A short name that the client's own job has never leads to another job.
        is_free = records is None or (is_hidden and "." in name)
        if client and is_free and question.is_internet and not is_cluster_name:
            return self._find_in_other_jobs(name, question.kind, client, is_public=is_public)
        if records is None:
            return self._unknown(name) if is_cluster_name else Forward.UPSTREAM
        if is_hidden:
            # A job named `com` with a group named `github` must not hide github.com from other
            # jobs.
            return Code.NO_SUCH_NAME if is_cluster_name else Forward.UPSTREAM
        if not records.is_there:
            return Code.NO_SUCH_NAME
        return records.of_kind(question.kind)

    def may_forward(self, address: str, server: str) -> bool:
        """Return True if a task's DNS queries may be forwarded to the server that its job specifies.

        `address` is the task's address. The check is needed because the agent forwards queries from
        the host, which can reach its own loopback addresses and every task.
        """
        parsed = ipaddress.ip_address(server)
        if isinstance(parsed, ipaddress.IPv6Address):
            if parsed.ipv4_mapped is None:
                return int(parsed) > 1  # both :: and ::1 refer to the host itself
            parsed = parsed.ipv4_mapped
        if int(parsed) >> _RANGE_BITS != self._range:
            return not (parsed.is_loopback or parsed.is_unspecified)
        client = self._clients.get(address)
        target = self._by_address.get(str(parsed)) or self._clients.get(str(parsed))
        return bool(client and target and set(client.networks).intersection(target.networks))

    def jobs_involved(self, packet: bytes, address: str) -> set[str]:
        """Return the names of the client's job and of the jobs that offer it the queried name."""
        question = dns.read(packet)
        client = self._clients.get(address)
        if not isinstance(question, Question) or client is None:
            return set()
        own = self._entries[client.job_id, client.group].service.job
        name = dict(client.links).get(question.name, question.name)
        return {own, *self._offers(name, client)}

    def _lookup_name(self, name: str, address: str, *, is_task: bool) -> _Records | None:
        """Look up a name, searching the client's own job first, even if the name is `cube`.

        Processes on the host must use fully qualified names.
        """
        client = self._clients.get(address)
        match = None if client is None else self._lookup_in_own_job(name, address, client)
        # If a network has the name of a job, GROUP.JOB takes precedence over NAME.NETWORK.
        if client is not None and name.rpartition(".")[2] in client.networks:
            in_job = _lookup(self._entry_with_one_label, name)
            if in_job is not None and not in_job.networks.isdisjoint(client.networks):
                return in_job
        if match is None and name.endswith(_DOMAIN_SUFFIX):
            short = name.removesuffix(_DOMAIN_SUFFIX)
            if not is_task and (entry := self._entry_in_any_job(short)):
                return _Records(entry.networks, entry.virtual)
            match = _lookup(self._entry_in_any_job, short)
        if match is None and is_task:
            match = _lookup(self._entry_with_one_label, name)
        return match

    def _lookup_in_own_job(self, name: str, address: str, client: DnsClient) -> _Records | None:
        own = self._entries.get((client.job_id, client.group))
        if own is not None and name in own.names_on(client.networks):
            # A program can listen only on its own address, and most take the first one.
            return _Records(own.networks, own.seen_from(address))
        match = _lookup(self._own.get(client.job_id, {}).get, name)
        return match or _lookup_among(self._of_job.get(client.job_id, ()), name, client)

    def _offers(self, name: str, client: DnsClient) -> dict[str, _Records]:
        """Return the records that the other jobs on the client's networks have for a name."""
        by_job: dict[str, list[_Entry]] = {}
        for network in client.networks:
            for entry in self._on_network.get(network, ()):
                if entry.service.job_id != client.job_id:
                    by_job.setdefault(entry.service.job, []).append(entry)
        found = {job: _lookup_among(entries, name, client) for job, entries in by_job.items()}
        return {job: records for job, records in found.items() if records is not None}

    def _find_in_other_jobs(
        self, name: str, kind: int, client: DnsClient, *, is_public: bool
    ) -> Sequence[bytes] | Code | Forward:
        offers = list(self._offers(name, client).values())
        if not offers:
            return Forward.UPSTREAM
        if is_public and "." in name:
            return Forward.UPSTREAM_FIRST
        # Picking one of several jobs would send passwords and data to the wrong one.
        if len(offers) > 1 or not offers[0].is_there:
            return Code.NO_SUCH_NAME
        return offers[0].of_kind(kind)

    @cached_property
    def _on_network(self) -> dict[str, list[_Entry]]:
        """Return the services on each network, except the private networks of the proxies."""
        found: dict[str, list[_Entry]] = {}
        for job_id in self._jobs.values():
            for entry in self._of_job[job_id]:
                for network in entry.networks:
                    if not is_ingress_network(network):
                        found.setdefault(network, []).append(entry)
        return found

    def _unknown(self, name: str) -> Sequence[bytes] | Code:
        """Return the DNS result for a name that matches no service.

        Names such as `cube` and `shop.cube` exist as parent domains but have no records.
        """
        is_parent = name == _DOMAIN or name.removesuffix(_DOMAIN_SUFFIX) in self._jobs
        return () if is_parent else Code.NO_SUCH_NAME

    def _entry_in_any_job(self, name: str) -> _Entry | None:
        """Look up a `GROUP.JOB` name, such as `db.shop`, in any job."""
        group, _, job = name.rpartition(".")
        job_id = self._jobs.get(job)
        return None if job_id is None else self._own[job_id].get(group)

    def _entry_with_one_label(self, name: str) -> _Entry | None:
        """Look up a `GROUP.JOB` name, but not an alias with dots.

        Otherwise, a job named `com` could take api.github.com with the alias `api.github`.
        """
        return self._entry_in_any_job(name) if name.count(".") == 1 else None

    def _reverse(self, name: str) -> tuple[_Records | None, bool]:
        """Return the result of a reverse lookup and whether the address is in the cluster's range."""
        address = ".".join(reversed(name.removesuffix(_REVERSE).split(".")))
        number = _address_to_int(address)
        if number is None or number >> _RANGE_BITS != self._range:
            return None, False
        entry = self._by_address.get(address)
        if entry is not None:
            return _Records(entry.networks, pointers=(dns.pointer_record(entry.name),)), True
        client = self._clients.get(address)
        entry = None if client is None else self._entries.get((client.job_id, client.group))
        slot = None if entry is None else entry.slot_at.get(address)
        if entry is None or slot is None:
            return None, True
        record = dns.pointer_record(f"{slot}.{entry.name}")
        return _Records(entry.networks, pointers=(record,)), True

    def _is_task(self, address: str) -> bool:
        """Return True if the address is in the range reserved for tasks."""
        number = _address_to_int(address)
        if number is None or number >> _RANGE_BITS != self._range:
            return False
        return not number >> _RANGE_BITS - 1 & 1 and number & 255 != GATEWAY_NUMBER


class _Ordered(tuple[bytes, ...]):
    """Records that must be sent in this order."""


class _Records(msgspec.Struct, frozen=True, gc=False):
    """The records of one DNS name, by type."""

    networks: frozenset[str]
    addresses: Sequence[bytes] = ()
    ports: Sequence[bytes] = ()
    pointers: Sequence[bytes] = ()
    is_there: bool = True  # False if the service exists but this slot or port does not

    def of_kind(self, kind: int) -> Sequence[bytes]:
        """Return the records of this type, or no records for an unsupported type such as AAAA.

        An error reply would make musl ignore the name's other records.
        """
        if kind == RecordType.A:
            return self.addresses
        if kind == RecordType.SRV:
            return self.ports
        if kind == RecordType.PTR:
            return self.pointers
        return (*self.addresses, *self.ports, *self.pointers) if kind == RecordType.ANY else ()


def _lookup(get: Callable[[str], _Entry | None], name: str) -> _Records | None:
    """Look up a service name using `get`. The name may have a `tasks`, slot or SRV prefix."""
    entry = get(name)
    if entry is not None:
        return _Records(entry.networks, entry.addresses)
    first, _, rest = name.partition(".")
    if first.startswith("_") and first not in _PROTOCOLS:
        protocol, _, rest = rest.partition(".")
        entry = get(rest) if protocol in _PROTOCOLS else None
        if entry is None:
            return None
        records = entry.ports.get(f"{first}.{protocol}", ())
        return _Records(entry.networks, ports=records, is_there=bool(records))
    entry = get(rest)
    if entry is None:
        return None
    if first == "tasks":
        return _Records(entry.networks, entry.healthy)
    if first in _PROTOCOLS:
        return _Records(entry.networks)  # the name exists only as a parent of SRV names
    if not first.isdecimal():
        return None
    record = entry.slots.get(first)
    return _Records(entry.networks, (record,) if record else (), is_there=record is not None)


def _lookup_among(entries: Sequence[_Entry], name: str, client: DnsClient) -> _Records | None:
    """Look up NAME or NAME.NETWORK in those of one job's services that the client can reach."""
    records = _lookup_on(entries, name, client.networks)
    for network in client.networks if "." in name else ():
        if records is None and (short := _without_network(name, network)):
            records = _lookup_on(entries, short, (network,))
    return records


def _without_network(name: str, network: str) -> str:
    """Remove Docker's name of the network from the end of a name. Return "" if it is not there."""
    # Compose calls a job's own network PROJECT_default, and a project's name can have underscores.
    short, _, last = name.rpartition(".")
    if last.endswith("_default") and last.removesuffix("_default").replace("_", "-") == network:
        return short
    suffix = f".{network.lower()}"
    return name.removesuffix(suffix) if name.endswith(suffix) else ""


def _lookup_on(entries: Sequence[_Entry], name: str, networks: tuple[str, ...]) -> _Records | None:
    """Look up a service or task name in the services that are on one of the networks."""
    near = [entry for entry in entries if not entry.networks.isdisjoint(networks)]

    def get(wanted: str) -> _Entry | None:
        return next((entry for entry in near if wanted in entry.names_on(networks)), None)

    records = _lookup(get, name)
    for entry in near if records is None else ():
        if name in entry.hosts:
            return _Records(entry.networks, entry.hosts[name])
    return records


class _Entry:
    """A service's DNS records, built on first use."""

    def __init__(self, service: Service) -> None:
        self.service = service
        self.networks = frozenset(service.networks)
        self.name = f"{service.group}.{service.job}.{_DOMAIN}"

    def names_on(self, networks: tuple[str, ...]) -> tuple[str, ...]:
        """Return the service's short names for a client on these networks."""
        scoped = [name for name, network in self.service.scoped_names if network in networks]
        return (*self.service.names, *scoped)

    def seen_from(self, address: str) -> _Ordered:
        """Return the address of one of the service's tasks, then those of the other slots."""
        own = str(self.slot_at.get(address))
        others = [record for slot, record in self.slots.items() if slot != own]
        return _Ordered((dns.address_record(address), *others[:PEERS_MAX]))

    @cached_property
    def hosts(self) -> dict[str, tuple[bytes, ...]]:
        """Return the A records of the tasks' host names, and of the names that Docker generates."""
        service = self.service
        by_name: dict[str, dict[int, bytes]] = {}
        for name, address in service.hostnames:
            by_slot = by_name.setdefault(name, {})
            by_slot.setdefault(self.slot_at[address], dns.address_record(address))
        hosts = {name: tuple(by_slot.values()) for name, by_slot in by_name.items()}
        # The name of the compose service is the group's name or its first alias.
        for name in service.names[:2]:
            hosts.setdefault(f"{service.job}_{name}", self.addresses)
            for slot, record in self.slots.items():
                for sign in "-_":
                    hosts.setdefault(sign.join((service.job, name, str(int(slot) + 1))), (record,))
        return hosts

    @cached_property
    def addresses(self) -> tuple[bytes, ...]:
        return tuple(map(dns.address_record, self.service.own_addresses)) or self.virtual

    @cached_property
    def virtual(self) -> tuple[bytes, ...]:
        address = self.service.address
        return (dns.address_record(address),) if address else self.healthy

    @cached_property
    def healthy(self) -> tuple[bytes, ...]:
        return tuple([dns.address_record(address) for address in self.service.healthy])

    @cached_property
    def slots(self) -> dict[str, bytes]:
        """Return the A record of each slot, using the slot's first task."""
        tasks = reversed(self.service.tasks)
        return {str(slot): dns.address_record(address) for slot, address in tasks}

    @cached_property
    def slot_at(self) -> dict[str, int]:
        return {address: slot for slot, address in self.service.tasks}

    @cached_property
    def ports(self) -> dict[str, tuple[bytes, ...]]:
        """Return the SRV records by name prefix, such as `_http._tcp`."""
        found: dict[str, list[bytes]] = {}
        for port in self.service.ports:
            name = self.name if port.slot is None else f"{port.slot}.{self.name}"
            record = dns.service_record(name, port.port)
            found.setdefault(f"_{port.name}._{port.protocol}", []).append(record)
        return {name: tuple(records) for name, records in found.items()}


def _address_to_int(address: str) -> int | None:
    """Convert an IPv4 address to an integer, or return None if it is not an IPv4 address."""
    try:
        octets = dns.octets(address)
    except ValueError:
        return None
    return int.from_bytes(octets, "big") if len(octets) == 4 else None
