"""Tests for allocating host ports.

Each port is allocated once per host. Dynamic ports start at an offset derived from the plan's
random seed.
"""

from cube.model.cluster import ClusterState, Node
from cube.model.job import PortSpec, Protocol
from cube.scheduler.filters import Context, dynamic_ports
from cube.scheduler.ports import PortAllocator
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import facts, group, job


def node(name: str, host: str, first: int = 20000, last: int = 20002) -> Node:
    one = facts(name, advertise=host, port_first=first, port_last=last)
    return Node(id=one.id, name=name, facts=one)


def book(seed: str = "seed") -> PortAllocator:
    ports = PortAllocator()
    ports.sync(ClusterState())
    ports.begin(seed)
    return ports


def test_ports_are_allocated_in_name_order_and_once_per_host() -> None:
    ports = book()
    two = group(ports={"b": PortSpec(host=20001), "a": PortSpec()})
    first = ports.allocate(node("x", "h"), two)
    assert first is not None
    assert first[1] == 20001
    assert first[0] in (20000, 20002)
    assert ports.allocate(node("y", "h"), two) is None
    assert ports.allocate(node("z", "other"), two) is not None


def test_failed_port_allocation_reserves_none_of_the_ports() -> None:
    ports = book()
    assert ports.allocate(node("x", "h"), group(ports={"a": PortSpec(host=81)})) == (81,)
    assert (
        ports.allocate(
            node("x", "h"), group(ports={"a": PortSpec(host=80), "b": PortSpec(host=81)})
        )
        is None
    )
    assert ports.allocate(node("x", "h"), group(ports={"a": PortSpec(host=80)})) == (80,)


def test_released_port_can_be_allocated_again() -> None:
    ports = book()
    spec = group(ports={"a": PortSpec(host=80)})
    assert ports.allocate(node("x", "h"), spec) == (80,)
    ports.take_back(node("x", "h"), spec, (80,))
    assert ports.allocate(node("x", "h"), spec) == (80,)


def test_tcp_and_udp_port_ranges_are_exhausted_independently() -> None:
    ports = book()
    tcp, udp = group(ports={"p": PortSpec()}), group(ports={"p": PortSpec(protocol=Protocol.UDP)})
    here = node("x", "h")
    for spec in (tcp, udp):
        assert {ports.allocate(here, spec) for _ in range(3)} == {(20000,), (20001,), (20002,)}
        assert ports.allocate(here, spec) is None
    assert ports.allocate(node("y", "h2", first=5, last=4), tcp) is None


def test_first_dynamic_port_is_determined_by_the_schedulers_random_seed() -> None:
    spec = group(ports={"p": PortSpec()})
    wide = node("x", "h", 20000, 29999)
    assert len({book(f"seed-{n}").allocate(wide, spec) for n in range(20)}) > 10
    assert book("same").allocate(wide, spec) == book("same").allocate(wide, spec)


def test_port_that_a_job_declares_as_static_is_allocated_dynamically_only_as_a_last_resort() -> (
    None
):
    """A static port must be chosen last for every random seed. Otherwise the job that needs the
    port could not be placed.
    """
    cluster = Cluster("a")
    cluster.submit(job("one", {"g": group(ports={"p": PortSpec(host=20001)})}))
    for number in range(20):
        ports = PortAllocator()
        ports.sync(cluster.state)
        ports.begin(f"seed-{number}")
        here, any_port = node("x", "h"), group(ports={"p": PortSpec()})
        given = [ports.allocate(here, any_port) for _ in range(4)]
        assert set(given[:2]) == {(20000,), (20002,)}
        assert given[2:] == [(20001,), None]


def test_published_port_is_never_allocated_dynamically() -> None:
    """If a node's port range contains only published ports, the range is reported as exhausted."""
    cluster = Cluster("a")
    cluster.submit(job("one", {"g": group(ports={"p": PortSpec(publish=20001)})}))
    ports = PortAllocator()
    ports.sync(cluster.state)
    ports.begin("seed")
    here, any_port = node("x", "h"), group(ports={"p": PortSpec()})
    assert {ports.allocate(here, any_port) for _ in range(3)} == {(20000,), (20002,), None}
    for first, last, reason in ((20001, 20001, "port_range"), (20000, 20001, None)):
        context = Context(cluster.state, any_port, 0)
        found = dynamic_ports(context, node("x", "h", first, last))
        assert (found.code if found else None) == reason
