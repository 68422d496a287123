"""Tests that a container's port is public only if its file says so."""

from typing import Any

import pytest

from cube.compose.project import Composed, parse_compose
from cube.compose.surroundings import ProjectInputs
from cube.jobfile.read import parse_tree
from cube.jobfile.render import render
from cube.model import commands as c
from cube.model.errors import BadConfig
from cube.model.exposure import notices
from cube.model.ids import NodeId
from cube.model.job import DockerOptions, GroupSpec, JobSpec, PortSpec, Protocol
from cube.model.network.addressing import Mesh
from cube.model.spelling import JOB_FILE
from cube.scheduler.completions import up_to_date
from cube.scheduler.ports import warnings
from cube.sites.core.proxy_config import SitePlanner
from tests.fakes.mesh_cluster import MeshCluster, address, container, mesh_facts
from tests.support.builders import job

pytestmark = pytest.mark.promise("P1")

BARE, ANY = PortSpec(80), PortSpec(80, any_host=True)
ROUTE = """
    labels:
      - traefik.http.routers.wiki.rule=Host(`wiki.example.com`)
      - traefik.http.services.wiki.loadbalancer.server.port=8000
      - traefik.http.middlewares.login.basicauth.users=admin:hash
"""
LOGIN = "      - traefik.http.routers.wiki.middlewares=login\n"
SITE = "x-cube: {ingress: [a.org], ports: {http: {target: 8000}}}"


def compose(lines: str) -> JobSpec:
    text = f"services:\n  web:\n    image: busybox\n    {lines.strip()}\n"
    found = parse_compose(text.encode(), ProjectInputs(project="shop"))
    assert isinstance(found, Composed)
    return found.spec


def web(port: PortSpec | None = None, **changes: Any) -> GroupSpec:
    return container(ports={} if port is None else {"http": port}, **changes)


def shop(group: GroupSpec) -> JobSpec:
    return job("shop", {"web": group})


def running(spec: JobSpec) -> MeshCluster:
    cluster = MeshCluster("n1")
    cluster.submit(spec)
    cluster.run("shop", "web", "n1")
    return cluster


def public_targets(cluster: MeshCluster) -> list[int]:
    return [port.endpoint.port for port in cluster.plan("n1").host_ports if not port.is_private]


def upstreams(cluster: MeshCluster) -> list[str]:
    return [
        to for site in SitePlanner(NodeId("id-n1")).plan(cluster.state) for to in site.upstreams
    ]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (f'expose: ["8000", "9000", "53/udp", "7000-7001"]\n    {SITE}', []),
        (f'expose: ["9000:9000"]\n    {SITE}', []),
        (f'expose: ["9000"]\n{ROUTE}', []),
        (f'expose: ["9000"]\n    ports: ["7000"]\n    {SITE}', [7000]),
        ('ports: ["80", "53/udp", "127.0.0.1::90"]', [53, 80]),
        ("x-cube: {ports: {metrics: {target: 9100}}}", []),
        ("x-cube: {ports: {metrics: {target: 9100, host: any}}}", [9100]),
    ],
)
def test_compose_service_opens_only_the_host_ports_that_its_file_publishes(
    lines: str, expected: list[int]
) -> None:
    cluster = running(compose(lines))
    assert public_targets(cluster) == expected
    assert cluster.plan("n1").published == ()


def test_adding_a_login_to_a_route_leaves_no_way_to_the_old_tasks() -> None:
    cluster = running(compose(ROUTE))
    assert upstreams(cluster)
    cluster.submit(compose(ROUTE + LOGIN))
    assert (public_targets(cluster), upstreams(cluster)) == ([], [])


def test_removing_a_login_serves_only_the_tasks_of_the_new_version() -> None:
    cluster = running(compose(ROUTE + LOGIN))
    cluster.submit(compose(f"deploy: {{replicas: 2}}{ROUTE}"))
    assert upstreams(cluster) == []
    [new] = cluster.assign("shop", "web", [1], "n1")
    cluster.report(new, "running")
    assert upstreams(cluster) == [f"{address(new, 1)}:8000"]


def test_published_port_stays_with_the_old_tasks_when_its_name_and_target_change() -> None:
    cluster = running(compose('ports: ["8080:80"]'))
    cluster.submit(compose('ports: ["8080:81"]'))
    [published] = cluster.plan("n1").published
    assert [endpoint.port for endpoint in published.endpoints] == [80]


@pytest.mark.parametrize(
    ("group", "expected"),
    [
        (web(BARE), "127.0.0.1"),
        (web(BARE, docker=DockerOptions(network_mode="bridge")), "127.0.0.1"),
        (web(ANY), ""),
        (web(PortSpec(80, publish=8080)), ""),
        (web(BARE, ingress=("a.org",)), ""),
        (web(BARE, docker=DockerOptions(network_mode="host")), ""),
    ],
)
def test_node_without_the_task_network_binds_private_ports_to_loopback(
    group: GroupSpec, expected: str
) -> None:
    cluster = MeshCluster(mesh_facts("n1", mesh=Mesh()))
    cluster.submit(shop(group))
    assert cluster.run("shop", "web", "n1")[0].ports[0].address == expected


@pytest.mark.parametrize(("port", "count"), [(BARE, 1), (ANY, 0)])
def test_site_on_a_node_without_the_task_network_warns_of_its_host_port(
    port: PortSpec, count: int
) -> None:
    spec = shop(web(port, ingress=("a.org",)))
    assert len(warnings(MeshCluster(mesh_facts("n1", mesh=Mesh())).state, spec, JOB_FILE)) == count
    assert warnings(MeshCluster("n1").state, spec, JOB_FILE) == []


@pytest.mark.parametrize("sites", [((), ("a.org",)), (("a.org",), ())])
def test_site_change_replaces_only_the_tasks_outside_the_task_network(
    sites: tuple[tuple[str, ...], ...],
) -> None:
    cluster = MeshCluster("n1", mesh_facts("n2", mesh=Mesh()))
    cluster.submit(shop(web(BARE, count=2, ingress=sites[0])))
    tasks = cluster.run("shop", "web", "n1", "n2")
    cluster.submit(shop(web(BARE, count=2, ingress=sites[1])))
    assert [up_to_date(cluster.state.jobs[task.job_id], task) for task in tasks] == [True, False]


def test_file_without_any_closes_its_assigned_port() -> None:
    cluster = running(shop(web(ANY)))
    cluster.submit(shop(web(BARE)))
    assert public_targets(cluster) == []
    cluster.do(c.RollBackJob("shop", 1))
    assert public_targets(cluster) == [80]


def test_any_is_the_only_word_that_host_accepts_and_survives_rendering() -> None:
    tree: Any = render(shop(web(ANY)))
    assert parse_tree(tree).groups["web"].ports == {"http": ANY}
    tree["groups"]["web"]["ports"]["http"]["host"] = "all"
    with pytest.raises(BadConfig, match='a number, or "any"'):
        parse_tree(tree)


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (web(), web(BARE), ""),
        (web(BARE), web(ANY), "port 80 public at a free port on each task's node"),
        (web(), web(PortSpec(53, 0, Protocol.UDP, 53)), "port 53/udp public at port 53/udp on every node"),
        (web(PortSpec(80, 81)), web(PortSpec(80, publish=81)), "port 80 public at port 81 on every node"),
        (web(PortSpec(80, publish=81)), web(PortSpec(80, 81)), ""),
        (web(PortSpec(80, 81)), web(PortSpec(90, 81)), "port 90 public at port 81 on each task's node"),
        (web(PortSpec(80, 81, address="::1")), web(PortSpec(80, 81, address="10.0.0.1")),
         "port 80 public at port 81 on 10.0.0.1"),
        (web(PortSpec(80, 81)), web(PortSpec(80, 81, address="10.0.0.1")), ""),
        (web(PortSpec(80, 81)), web(PortSpec(80, 81, count=2)),
         "ports 80-81 public at ports 81-82 on each task's node"),
        (web(ANY), container(ports={"renamed": ANY}), ""),
        (web(BARE), web(BARE, ingress=("a.org/x",)), "port 80 public at https://a.org/x"),
        (web(BARE, ingress=("a.org",)), web(BARE), ""),
        (web(), web(docker=DockerOptions(network_mode="host")),
         "exposes every port that the tasks listen on, because they use the host's network"),
    ],
)  # fmt: skip
def test_notice_names_what_a_new_version_makes_public(
    old: GroupSpec, new: GroupSpec, expected: str
) -> None:
    found = [notice.partition(": ")[2] for notice in notices(shop(old), shop(new), JOB_FILE)]
    if expected.startswith("port"):
        expected = f"makes {expected}"
    assert found == ([expected] if expected else [])


def test_notice_of_a_site_names_no_key_because_it_may_come_from_labels() -> None:
    [notice] = notices(shop(web(BARE)), shop(web(BARE, ingress=("a.org",))), JOB_FILE)
    assert notice == "groups.web: makes port 80 public at https://a.org"
