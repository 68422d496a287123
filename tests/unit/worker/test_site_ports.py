"""Tests that a task does not serve while the proxy cannot connect to its site's port."""

from dataclasses import dataclass
from typing import Any

import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.closed_ports import ClosedPort
from cube.model.ids import TaskId
from cube.model.job import JobType, PortSpec
from cube.model.lifecycle import Health, TaskState
from cube.model.middlewares import Middleware
from cube.ports.traffic import Listener
from cube.worker.core.site_ports import site_address
from tests.fakes.driver import FakeDriver
from tests.fakes.mesh_cluster import MeshCluster, address, container, mesh_facts
from tests.fakes.worker_world import World, in_world
from tests.support.builders import facts, group, job

HOST_PORT = 20_000
OPEN = (Listener("0.0.0.0", 80),)


@dataclass
class Meter:
    """The listeners of every task. None cannot be seen."""

    found: tuple[Listener, ...] | None = ()

    async def listeners(self) -> tuple[Listener, ...] | None:
        return self.found

    async def read(self) -> None:
        return None


@pytest.fixture
def meter(monkeypatch: pytest.MonkeyPatch) -> Meter:
    meter = Meter()

    class MeteredDriver(FakeDriver):
        async def traffic_meter(self, *_: object) -> Meter:
            return meter

    monkeypatch.setattr("tests.fakes.worker_world.FakeDriver", MeteredDriver)
    return meter


async def start(world: World, **changes: Any) -> TaskId:
    world.prober.bad.add(HOST_PORT)
    group: dict[str, Any] = {"ports": {"http": PortSpec(80)}, "ingress": ("a.org",), **changes}
    host_ports = tuple(range(HOST_PORT, HOST_PORT + len(group["ports"])))
    [task_id] = world.run(host_ports=host_ports, **group)
    await world.until_state(task_id, TaskState.RUNNING)
    return task_id


@pytest.mark.parametrize(
    ("listeners", "closed"),
    [
        (OPEN, None),
        ((Listener("::", 80),), None),
        ((Listener("127.0.0.1", 80), Listener("host-a", 80)), None),
        ((), ClosedPort(80)),
        (None, ClosedPort(80)),
        ((Listener("127.0.0.1", 80), Listener("0.0.0.0", 9)), ClosedPort(80, "127.0.0.1")),
        ((Listener("::1", 80),), ClosedPort(80, "::1")),
        ((Listener("::", 80, is_ipv6_only=True),), ClosedPort(80, "::")),
        ((Listener("0.0.0.0", 90), Listener("::1", 81)), ClosedPort(80, other_ports=(81, 90))),
    ],
)
def test_task_serves_only_if_it_listens_where_the_proxy_connects(
    meter: Meter, listeners: tuple[Listener, ...] | None, closed: ClosedPort | None
) -> None:
    async def scenario(world: World) -> None:
        meter.found = listeners
        task_id = await start(world)
        await world.pass_ms(5_000)
        task = world.task(task_id)
        assert (task.closed_port, task.serving, task.is_up) == (closed, closed is None, True)
        assert bool(world.prober.asked) == (closed is not None)

    in_world(scenario)


@pytest.mark.parametrize("listeners", [(), None])
def test_task_with_a_hidden_listener_serves_if_it_accepts_a_connection(
    meter: Meter, listeners: tuple[Listener, ...] | None
) -> None:
    async def scenario(world: World) -> None:
        meter.found = listeners
        task_id = await start(world)
        world.prober.bad.clear()
        await world.until(lambda: world.task(task_id).serving, 500)

    in_world(scenario)


def test_slow_starter_is_left_alone_and_serves_once_it_listens(meter: Meter) -> None:
    async def scenario(world: World) -> None:
        task_id = await start(world)
        await world.pass_ms(200_000)
        await world.restart_agent()
        await world.pass_ms(200_000)
        assert all(report.closed_port for report in world.reports if report.state == "running")
        assert world.task(task_id).shown_health is Health.UNKNOWN
        meter.found = OPEN
        await world.until(lambda: world.task(task_id).serving, 1_500)
        assert world.starts(task_id) == 1

    in_world(scenario)


def test_task_that_closes_its_port_is_unhealthy_until_it_opens_it_again(meter: Meter) -> None:
    async def scenario(world: World) -> None:
        meter.found = OPEN
        task_id = await start(world)
        await world.pass_ms(600_000)
        meter.found = ()
        await world.until(lambda: world.task(task_id).shown_health is Health.UNHEALTHY, 9_000)
        meter.found = OPEN
        await world.until(lambda: world.task(task_id).serving, 1_500)
        assert world.starts(task_id) == 1

    in_world(scenario)


def test_task_keeps_serving_through_reloads_and_a_restart_of_its_agent(meter: Meter) -> None:
    async def scenario(world: World) -> None:
        meter.found = OPEN
        task_id = await start(world)
        await world.pass_ms(1_000)
        world.reports.clear()
        await world.restart_agent()
        for listeners in ((), OPEN) * 10:
            meter.found = listeners
            await world.pass_ms(2_000)
        meter.found = None
        await world.pass_ms(60_000)
        assert world.task(task_id).serving
        assert not any(report.closed_port for report in world.reports)

    in_world(scenario)


@pytest.mark.usefixtures("meter")
@pytest.mark.parametrize("case", ["no site", "one-shot", "development cluster"])
def test_port_that_no_proxy_uses_is_not_watched(case: str) -> None:
    async def scenario(world: World) -> None:
        if case == "development cluster":
            world.states.do(c.RegisterNode(facts("a", advertise="127.0.0.1")))
        ingress = () if case == "no site" else ("a.org",)
        task_id = await start(world, ingress=ingress, one_shot=case == "one-shot")
        await world.pass_ms(10_000)
        assert world.task(task_id).serving

    in_world(scenario)


def test_proxy_reaches_a_process_at_its_hosts_address_and_a_container_at_its_own() -> None:
    world = MeshCluster(mesh_facts("a", advertise="192.0.2.1"))
    site: dict[str, Any] = {"ingress": ("a.org",), "ports": {"http": PortSpec(80)}}
    world.submit(job("web", {"g": container(**site)}))
    [task] = world.run("web", "g", "a")
    found = site_address(world.state, task, container(**site), JobType.SERVICE)
    assert found == address(task, 1)
    found = site_address(world.state, replace(task, number=0), group(**site), JobType.SERVICE)
    assert found == "192.0.2.1"


@pytest.mark.parametrize(
    ("redirects", "changes", "is_loop"),
    [
        ({"/": "https://a.org/"}, {}, True),
        ({"/": "https://A.org:443"}, {}, True),
        ({"/": "http://a.org/"}, {}, True),
        ({"/": "/login", "/login": "https://a.org/login"}, {}, True),
        ({"/app/": "https://a.org/app/"}, {"ingress": ("a.org/app",)}, True),
        ({"/": "/s", "/s": "/s"}, {}, True),
        ({"/": "https://www.a.org/"}, {"ingress": ("a.org", "www.a.org")}, True),
        ({"/": "/"}, {"middlewares": (Middleware(redirect_from="^https://www"),)}, True),
        ({"/": "/cookie"}, {}, False),
        ({"/": "/login"}, {}, False),
        ({"/": "/?lang=en"}, {}, False),
        ({"/": "https://www.a.org/"}, {}, False),
        ({"/": "https://a.org:8443/"}, {}, False),
        ({"/": "https://["}, {}, False),
        ({"/app/": "/", "/": "/"}, {"ingress": ("a.org/app",)}, False),
        ({"/": "https://a.org/"}, {"ingress_tls": True}, False),
        ({"/": "/"}, {"middlewares": (Middleware(request_headers={"X-Ssl": "on"}),)}, False),
    ],
)
def test_new_task_does_not_serve_while_it_redirects_in_a_circle(
    meter: Meter, redirects: dict[str, str], changes: dict[str, Any], is_loop: bool
) -> None:
    async def scenario(world: World) -> None:
        meter.found = OPEN
        world.prober.redirects = redirects
        task_id = await start(world, **changes)
        await world.pass_ms(2_000)
        closed = ClosedPort(80, is_redirecting=True) if is_loop else None
        assert world.task(task_id).closed_port == closed
        world.prober.redirects = {}
        await world.until(lambda: world.task(task_id).serving, 6_000)

    in_world(scenario)


OWN_PROXY: dict[str, Any] = {
    "ports": {"a": PortSpec(8080, publish=80), "b": PortSpec(8443, publish=443)},
    "ingress": (),
    "own_sites": ("a.org",),
}


@pytest.mark.parametrize(
    ("listening", "ports", "location", "closed"),
    [
        (8080, "ab", "", None),
        (8443, "ab", "", None),
        (8080, "a", "https://a.org/", None),  # a load balancer handles HTTPS
        (80, "ab", "", ClosedPort(8080, other_ports=(80,))),
        (8080, "a", "http://a.org/", ClosedPort(8080, is_redirecting=True)),
        (8443, "ab", "https://a.org/", ClosedPort(8080, is_redirecting=True)),
    ],
)
def test_own_proxy_serves_only_if_it_listens_and_does_not_redirect_in_a_circle(
    meter: Meter,
    monkeypatch: pytest.MonkeyPatch,
    listening: int,
    ports: str,
    location: str,
    closed: ClosedPort | None,
) -> None:
    monkeypatch.setattr("cube.worker.worker_loop.site_address", lambda *_: "10.0.0.1")

    async def scenario(world: World) -> None:
        meter.found = (Listener("0.0.0.0", listening),)
        world.prober.bad |= {8080, 8443}
        world.prober.redirects = {"/": location}
        own = {name: OWN_PROXY["ports"][name] for name in ports}
        task_id = await start(world, **OWN_PROXY | {"ports": own})
        await world.pass_ms(5_000)
        assert world.task(task_id).closed_port == closed

    in_world(scenario)


def test_own_proxy_is_checked_only_at_an_address_of_its_own() -> None:
    cluster = MeshCluster(mesh_facts("a", advertise="192.0.2.1"))
    cluster.submit(job("shop", {"web": container(**OWN_PROXY)}))
    [task] = cluster.run("shop", "web", "a")
    proxy = group(**OWN_PROXY)
    assert site_address(cluster.state, task, proxy, JobType.SERVICE)
    assert not site_address(cluster.state, replace(task, number=0), proxy, JobType.SERVICE)
