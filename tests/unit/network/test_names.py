"""Tests for resolving DNS names, where the answer depends on the client.

Packets are built and parsed with dnspython, which shares no code with Cube's implementation.
"""

import dns.edns
import dns.flags
import dns.message
import dns.rdatatype
import dns.rrset
import pytest
from dns.rcode import Rcode

from cube.model import commands as c
from cube.model.ids import JobId
from cube.model.outcome import Rejected, RejectReason
from cube.model.security.apps import AppAction, ChangeApp
from cube.network.core.names import Forward, NameTable, answer, failed
from tests.fakes.mesh_cluster import SQL, MeshCluster, address, container
from tests.support.builders import job
from tests.support.network.names import HOST, OUTSIDE_HOST, Names


@pytest.fixture(scope="module")
def names() -> Names:
    return Names()


def test_short_dns_name_resolves_within_the_clients_own_job(names: Names) -> None:
    shop, blog = [names.vip("shop", "db")], [names.vip("blog", "db")]
    assert names.ask(names.web, "db") == shop
    assert names.ask(names.db[0], "db") == sorted(names.db)
    assert names.ask(names.blog, "db") == blog
    for name in ("DB", "store", "STORE", "my_db", "db.", "store.shop", "db.shop.cube"):
        assert names.ask(names.web, name) == shop, name


def test_qualified_dns_name_resolves_to_a_service_of_another_job(names: Names) -> None:
    for name in ("db.shop", "db.shop.cube", "my_db.shop.cube", "Db.Shop.Cube"):
        assert names.ask(names.blog, name) == [names.vip("shop", "db")], name


def test_service_name_does_not_resolve_for_tasks_that_share_no_network_with_the_service(
    names: Names,
) -> None:
    """Names that do not end in `.cube` are forwarded upstream, because `shop` is also a public
    top-level domain.
    """
    for kind in ("A", "AAAA"):
        for name in ("db.shop", "tasks.db.shop", "9.db.shop", "_sql._tcp.db.shop"):
            assert names.ask(names.spy, name, kind) == "upstream", name
            assert names.ask(names.spy, f"{name}.cube", kind) == "NXDOMAIN", name
    reverse = ".".join(reversed(names.db[0].split("."))) + ".in-addr.arpa"
    assert names.ask(names.spy, reverse, "PTR") == "NXDOMAIN"
    # blog.web is on the shop network, but blog.db is not.
    assert names.ask(names.web, "db.blog") == "upstream"


def test_host_process_resolves_only_fully_qualified_cluster_names(names: Names) -> None:
    for client in (HOST, OUTSIDE_HOST, "127.0.0.1", "::1", ""):
        assert names.ask(client, "db.shop.cube") == [names.vip("shop", "db")], client
        assert names.ask(client, "tasks.db.shop.cube") == sorted(names.db), client
        for name in ("db", "db.shop", "0.db", "cube.example"):
            assert names.ask(client, name) == "upstream", (client, name)


def test_prefixing_a_service_name_with_the_word_tasks_or_a_replica_number_returns_task_addresses(
    names: Names,
) -> None:
    for suffix in ("db", "store", "db.shop", "db.shop.cube"):
        assert names.ask(names.web, f"tasks.{suffix}") == sorted(names.db), suffix
        assert names.ask(names.web, f"0.{suffix}") == [names.db[0]], suffix
        assert names.ask(names.web, f"1.{suffix}") == [names.db[1]], suffix
        assert names.ask(names.web, f"2.{suffix}") == "NXDOMAIN", suffix
    # The name of a process task resolves to the address of its host.
    assert names.ask(names.web, "0.api") == ["10.212.2.1"]


def test_srv_query_returns_the_named_port_of_a_service(names: Names) -> None:
    assert names.ask(names.web, "_sql._tcp.db", "SRV") == ["0 0 5432 db.shop.cube."]
    assert names.ask(HOST, "_SQL._tcp.db.shop.cube", "SRV") == ["0 0 5432 db.shop.cube."]
    port = names.api.ports[0].host
    assert names.ask(names.web, "_http._tcp.api", "SRV") == [f"0 0 {port} 0.api.shop.cube."]
    assert names.ask(names.web, "_sql._udp.db", "SRV") == "NXDOMAIN"
    assert names.ask(names.web, "_no._tcp.db.shop", "SRV") == "NXDOMAIN"
    assert names.ask(names.web, "_sql._tcp.db", "A") == []
    # The answer is not NXDOMAIN, because the name has subdomains.
    assert names.ask(names.web, "_tcp.db", "SRV") == []


def test_reverse_lookup_returns_the_task_or_service_name(names: Names) -> None:
    def ask(client: str, address_: str) -> list[str] | str:
        return names.ask(client, ".".join(reversed(address_.split("."))) + ".in-addr.arpa", "PTR")

    assert ask(names.web, names.db[1]) == ["1.db.shop.cube."]
    assert ask(HOST, names.spy) == ["0.g.spy.cube."]
    assert ask(names.web, names.vip("shop", "web")) == ["web.shop.cube."]
    assert ask(names.web, "10.212.1.1") == "NXDOMAIN"  # a gateway address
    # an unassigned address in the cluster's range
    assert ask(names.web, "10.215.255.255") == "NXDOMAIN"
    assert ask(names.web, "10.216.0.0") == "upstream"
    assert ask(names.web, "1.212.10") == "upstream"
    assert ask(names.web, "1.2.3.400") == "upstream"


def test_existing_name_without_the_requested_record_type_gets_an_empty_answer(names: Names) -> None:
    """If one record type returned NXDOMAIN, musl would also ignore the records of the other type."""
    for kind in ("AAAA", "MX", "TXT", "HTTPS", "SRV", "PTR"):
        assert names.ask(names.web, "db", kind) == [], kind
        assert names.ask(names.web, "shop.cube", kind) == [], kind
        assert names.ask(names.web, "cube", kind) == [], kind
    assert names.ask(names.web, "db", "ANY") == [names.vip("shop", "db")]


def test_unknown_names_are_forwarded_upstream_unless_they_are_in_the_cube_domain(
    names: Names,
) -> None:
    for name in ("example.com", "nas", "db.example.com", "tasks.com", "7.example", ".", "xcube"):
        assert names.ask(names.web, name) == "upstream", name
    for name in ("nope.cube", "db.cube", "db.nope.cube", "nope.shop.cube", "a.b.c.db.shop.cube"):
        assert names.ask(names.web, name) == "NXDOMAIN", name
    chaos = dns.message.make_query("db.shop.cube", "TXT", "CH")
    assert names.reply(chaos, names.web).rcode() == Rcode.NXDOMAIN
    chaos = dns.message.make_query("version.bind", "TXT", "CH")
    assert answer(chaos.to_wire(), names.web, names.table) is Forward.UPSTREAM


def test_dns_resolves_jobs_and_groups_whose_names_are_reserved_dns_labels() -> None:
    names = Names()
    names.cluster.submit(job("cube", {"cube": container(), "tasks": container(networks=("shop",))}))
    (task,) = names.cluster.run("cube", "cube", "n1")
    names.refresh()
    here = address(task, 1)
    for name in ("cube", "cube.cube", "cube.cube.cube"):
        assert names.ask(here, name) == [here], name
    assert names.ask(here, "tasks.cube") == names.ask(here, "0.cube") == [here]
    assert names.ask(names.web, "tasks.cube") == [names.vip("cube", "tasks")]
    assert names.ask(names.web, "cube") == []
    assert names.ask(HOST, "cube.cube") == []
    assert names.ask(names.web, "db.shop.cube") == [names.vip("shop", "db")]


def test_escaped_dot_in_a_dns_label_is_not_a_separator(names: Names) -> None:
    assert names.ask(names.web, r"db\.shop.cube") == "NXDOMAIN"
    assert names.ask(names.web, r"db\.shop") == "upstream"


def test_dns_query_for_a_service_from_an_unknown_task_address_gets_servfail(names: Names) -> None:
    new = "10.212.2.77"
    assert names.ask(new, "db") == names.ask(new, "db.shop") == "SERVFAIL"
    assert names.ask(new, "db.shop.cube") == "SERVFAIL"
    assert names.ask(new, "example.com") == "upstream"


def test_incrementally_updated_name_table_matches_a_table_built_from_scratch() -> None:
    names = Names()
    before = names.table
    assert names.ask(names.web, "tasks.db") == sorted(names.db)
    (stopped,) = [task for task in names.cluster.state.tasks.values() if task.name == "shop.db.1"]
    names.cluster.do(c.StopTask(stopped.id))
    names.table = NameTable(names.cluster.plan("n1"), before)
    fresh = NameTable(names.cluster.plan("n1"))
    assert names.ask(names.web, "tasks.db") == names.db[:1]
    for name in ("tasks.db", "0.db", "1.db", "0.api", "db.blog.cube", "tasks.web.blog"):
        previous_answer = names.ask(names.web, name)
        names.table, fresh = fresh, names.table
        assert names.ask(names.web, name) == previous_answer, name


def test_service_without_a_virtual_address_resolves_to_its_tasks() -> None:
    """A service has no address of its own when all 65,000 service addresses are in use."""
    import msgspec

    names = Names()
    plan = names.cluster.plan("n1")
    services = [msgspec.structs.replace(service, address="") for service in plan.services]
    names.table = NameTable(msgspec.structs.replace(plan, services=tuple(services)))
    assert names.ask(names.web, "db") == sorted(names.db)


# -- packets ----------------------------------------------------------------------------------


def names_with_many_tasks(count: int) -> Names:
    names = Names()
    names.cluster.submit(job("big", {"g": container(networks=("shop",))}))
    names.cluster.run("big", "g", *["n1", "n2"] * (count // 2))
    names.refresh()
    return names


def test_large_dns_answer_is_truncated_over_udp_and_complete_over_tcp() -> None:
    names = names_with_many_tasks(200)
    addresses = set()
    for id_ in range(0, 200, 20):
        query = dns.message.make_query("tasks.g.big", "A", id=id_)
        reply = names.reply(query, names.web)
        assert reply.flags & dns.flags.TC
        assert len(reply.to_wire()) <= 512
        addresses |= {str(record) for record in reply.answer[0]}
        larger = dns.message.make_query("tasks.g.big", "A", use_edns=0, payload=65535)
        reply = names.reply(larger, names.web)
        assert reply.flags & dns.flags.TC
        assert 1100 < len(reply.to_wire()) <= 1232
    # Clients that use only UDP get a different subset of the addresses each time.
    assert len(addresses) > 190
    reply = names.reply(dns.message.make_query("tasks.g.big", "A"), names.web, is_tcp=True)
    assert not reply.flags & dns.flags.TC
    assert len(reply.answer[0]) == 200


def test_edns_options_are_honoured_and_invalid_ones_are_rejected(names: Names) -> None:
    query = dns.message.make_query("db", "A", use_edns=0, payload=100, want_dnssec=True)
    reply = names.reply(query, names.web)
    assert (reply.edns, reply.payload, reply.ednsflags) == (0, 1232, dns.flags.DO)
    assert len(reply.answer) == 1
    plain = names.reply(dns.message.make_query("db", "A", use_edns=False), names.web)
    assert plain.edns == -1
    packet = query.to_wire()
    twice = packet[:11] + b"\2" + packet[12:] + packet[-11:]  # a duplicate OPT record
    refused = answer(twice, names.web, names.table)
    assert isinstance(refused, bytes)
    assert dns.message.from_wire(refused).rcode() == Rcode.FORMERR
    query = dns.message.make_query("db", "A", use_edns=1)
    assert names.reply(query, names.web).rcode() == Rcode.BADVERS
    cookie = dns.edns.GenericOption(dns.edns.OptionType.COOKIE, b"12345678")
    query = dns.message.make_query("db", "A", use_edns=0, options=[cookie])
    assert len(names.reply(query, names.web).answer) == 1


def test_dns_reply_is_authoritative_and_echoes_the_recursion_desired_flag(names: Names) -> None:
    query = dns.message.make_query("db", "A")
    reply = names.reply(query, names.web)
    wanted = dns.flags.QR | dns.flags.AA | dns.flags.RD | dns.flags.RA
    assert reply.flags == wanted
    query.flags = 0
    assert names.reply(query, names.web).flags == wanted & ~dns.flags.RD


def test_packet_that_is_not_a_dns_query_gets_no_reply(names: Names) -> None:
    reply = dns.message.make_response(dns.message.make_query("db", "A"))
    for packet in (b"", b"12345678901", reply.to_wire()):
        assert answer(packet, names.web, names.table) is None
        assert failed(packet) is None


@pytest.mark.parametrize(
    ("packet", "code"),
    [
        ("0007 0100 0000 0000 0000 0000", Rcode.FORMERR),  # a query with no question section
        ("0007 0100 0002 0000 0000 0000 026462 00 0001 0001 026462 00 0001 0001", Rcode.FORMERR),
        ("0007 0100 0001 0000 0000 0000", Rcode.FORMERR),  # a truncated query
        ("0007 0100 0001 0000 0000 0000 026462 00 0001 00", Rcode.FORMERR),
        # a name that points to itself
        ("0007 0100 0001 0000 0000 0000 c00c 0001 0001", Rcode.FORMERR),
        # a name that is too long
        ("0007 0100 0001 0000 0000 0000" + "3f" * 256 + "00 0001 0001", Rcode.FORMERR),
        # a query that contains an answer
        ("0007 0100 0001 0001 0000 0000 026462 00 0001 0001", Rcode.FORMERR),
        ("0007 0100 0001 0000 0000 0001 026462 00 0001 0001 00 0029", Rcode.FORMERR),
        # a message with the UPDATE opcode
        ("0007 2800 0001 0000 0000 0000 026462 00 0001 0001", Rcode.NOTIMP),
    ],
)
def test_malformed_or_unsupported_dns_query_gets_an_error_reply(
    names: Names, packet: str, code: Rcode
) -> None:
    reply = answer(bytes.fromhex(packet), names.web, names.table)
    assert isinstance(reply, bytes)
    read = dns.message.from_wire(reply)
    assert (read.id, read.rcode()) == (7, code)
    assert read.flags & dns.flags.QR


def test_upstream_dns_failure_is_answered_with_servfail(names: Names) -> None:
    query = dns.message.make_query("example.com", "A", use_edns=0)
    reply = failed(query.to_wire())
    assert reply is not None
    read = dns.message.from_wire(reply)
    assert query.is_response(read)
    assert read.rcode() == Rcode.SERVFAIL


def test_tasks_of_different_applications_share_no_names_or_networks() -> None:
    """tests/network/test_attackers.py checks that tasks without a shared network cannot connect."""
    cluster = MeshCluster("n1")
    apps = ("shop", "bank")
    for app in apps:
        cluster.do(ChangeApp(app, AppAction.ASSIGN, (f"job={app}",)))
        cluster.submit(job(app, {"db": container(ports={"sql": SQL})}))
    shop, bank = (address(cluster.run(app, "db", "n1")[0], 1) for app in apps)
    for changes in ({"networks": ("shop", "bank")}, {"env_services": {"DB": "bank.db.sql"}}):
        outcome = cluster.do(c.SubmitJob(job("shop", {"db": container(**changes)}), JobId("x")))
        assert isinstance(outcome, Rejected) and outcome.reason is RejectReason.FORBIDDEN
    plan = cluster.plan("n1")
    networks = {task.address: task.networks for task in plan.local_tasks}
    assert networks == {shop: ("shop",), bank: ("bank",)}
    for name in ("db.bank.cube", "tasks.db.bank.cube", "0.db.bank.cube"):
        query = dns.message.make_query(name, "A").to_wire()
        for client, code in ((shop, Rcode.NXDOMAIN), (bank, Rcode.NOERROR)):
            reply = answer(query, client, NameTable(plan))
            assert isinstance(reply, bytes) and dns.message.from_wire(reply).rcode() == code
