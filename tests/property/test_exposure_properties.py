"""Property tests that a rollout exposes nothing that neither version of a job exposes.

The oracle reads the job files, as a user would. What is exposed is found by following a node's
network plan and its proxy's routes to the tasks. Sites are judged by what becomes of single URLs.
"""

import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import to_builtins

from cube.jobfile.read import parse_tree
from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.outcome import JobAccepted
from cube.model.task import Task
from cube.network.core.plan import ingress_networks
from cube.network.core.values import Endpoint
from cube.sites.core.proxy_config import Site, SitePlanner
from tests.fakes.mesh_cluster import MeshCluster, address, mesh_facts
from tests.support.examples import examples

pytestmark = pytest.mark.promise("P1")

Tree = dict[str, Any]
ASSIGNED_FIRST = 20_000  # MeshCluster assigns host ports from here on
IMAGE_PORT = 90
SITES = ("a.org", "a.org/api", "a.org/api/admin")
URLS = ("a.org/x", "a.org/admin", "a.org/apiary", "a.org/api/x", "a.org/api/admin/x")
STEPS: list[Tree] = [
    {"strip_prefixes": ["/api"]},
    {"redirect_from": "/admin", "redirect_to": "/"},
    {"request_headers": {"X-User": "guest"}},
    {"compress": True},
    {"allow": ["192.0.2.1"]},
]


class Door(NamedTuple):
    """A way in. `entry` is the address and number of a port; 0 is an assigned number."""

    entry: tuple[str, int]
    protocol: str
    target: int

    @property
    def place(self) -> int:
        return self.entry[1]


class Request(NamedTuple):
    """A request as a task sees it. `user` is a header that the client tries to forge."""

    path: str
    user: str
    is_tls: bool


@st.composite
def groups(draw: st.DrawFn, first_numbers: list[int]) -> Tree:
    ports = {}
    names = draw(st.lists(st.sampled_from(["http", "a", "b"]), unique=True))
    for name, number in zip(names, draw(st.permutations(first_numbers)), strict=False):
        ways: list[Tree] = [
            {},
            {},
            {"host": "any"},
            {"host": number},
            {"publish": number},
            {"publish": number, "host": "any"},
            {"publish": number, "count": 2},
            {"host": number, "count": 2},
            {"host": number, "count": 3},
            {"host": number, "address": "127.0.0.1"},
            {"publish": number, "address": "127.0.0.1"},
            {"publish": number, "address": "127.0.0.1", "count": 2},
            {"host": number, "address": "192.0.2.1"},
            {"host": number, "address": "192.0.2.1", "count": 2},
        ]
        ports[name] = draw(st.sampled_from(ways)) | {
            "target": draw(st.sampled_from([80, 90])),
            "protocol": "tcp" if name == "http" else draw(st.sampled_from(["tcp", "tcp", "udp"])),
        }
    tcp = [name for name, port in ports.items() if port["protocol"] == "tcp"]
    return {
        "image": draw(st.sampled_from(["one", "two", "three"])),
        "ports": ports,
        "ingress_image_port": "http" not in tcp and len(tcp) != 1,
    }


@st.composite
def files(draw: st.DrawFn) -> Tree:
    names = draw(st.sampled_from([["web"], ["web"], ["front"], ["web", "front"]]))
    numbers = [[8000, 8010, 8020], [8030, 8040, 8050]]
    found = {name: draw(groups(own)) for name, own in zip(names, numbers, strict=False)}
    for site in SITES:
        if owner := draw(st.sampled_from(["", *names])):
            found[owner].setdefault("ingress", []).append(site)
    for group in found.values():
        if sites := group.get("ingress"):
            scopes = st.sampled_from([{}, *({"sites": [site]} for site in sites)])
            steps = draw(st.lists(st.sampled_from(STEPS), max_size=2))
            group["middlewares"] = [step | draw(scopes) for step in steps]
            group["ingress_tls"] = draw(st.sampled_from([False, False, False, True]))
        group["count"] = 8
        group["ingress_image_port"] &= "ingress" in group
        group["update"] = {"canaries": draw(st.integers(0, 1))}
    return {"name": "shop", "type": "service", "groups": found}


def promised(group: Tree) -> set[Door]:
    """Return the ports that the group's table in a job file opens, as in docs/reference/network.md."""
    doors = set()
    for port in group["ports"].values():
        at = port.get("address", "")
        for key in ("publish", "host"):
            if key in port and at != "127.0.0.1":
                first = 0 if port[key] == "any" else port[key]
                for n in range(port.get("count", 1)):
                    doors.add(Door((at, first + n), port["protocol"], port["target"] + n))
    return doors


def site_target(group: Tree) -> int:
    tcp: dict[str, int] = {
        name: port["target"] for name, port in group["ports"].items() if port["protocol"] == "tcp"
    }
    return (
        IMAGE_PORT
        if group["ingress_image_port"]
        else tcp.get("http") or min(tcp.values(), default=0)
    )


def reached(cluster: MeshCluster, node: str) -> Iterator[tuple[str, Door]]:
    """Yield the address of each task that a stranger reaches through the node, and the way there."""
    plan = cluster.plan(node)
    for port in (*plan.host_ports, *plan.loopback_ports):
        if not port.is_private and port.address != "127.0.0.1":
            entry = (port.address, port.port if port.port < ASSIGNED_FIRST else 0)
            yield port.endpoint.address, Door(entry, port.protocol, port.endpoint.port)
    for published in plan.published:
        for to in published.endpoints:
            yield to.address, Door(("", published.port), published.protocol, to.port)
    for span in plan.port_ranges:
        for n in range(span.count):
            if first := span.endpoint:
                yield first.address, Door(("", span.port + n), span.protocol, first.port + n)


def behind(cluster: MeshCluster, node: str, site: Site) -> Iterator[tuple[str, int]]:
    """Yield the address and port of each task that the node's proxy can reach for a site."""
    services = {service.address: service for service in cluster.plan(node).services}
    proxy = set(ingress_networks(cluster.state.jobs))
    reachable = {
        at for one in services.values() if proxy & set(one.networks) for _, at in one.tasks
    }
    for upstream in site.upstreams:
        host, number = upstream.split(":")
        endpoints: tuple[Endpoint, ...] = (Endpoint(host),)
        if service := services.get(host):
            by_port = {(one.protocol.value, one.port): one.endpoints for one in service.by_port}
            endpoints = by_port.get(("tcp", int(number)), service.endpoints)
        for to in endpoints:
            assert to.address in reachable, "the firewall stops the proxy"
            yield to.address, to.port or int(number)


def contains(site: str, url: str) -> bool:
    return f"{url}/".startswith(f"{site}/")


def through(steps: list[Tree], url: str, *, is_tls: bool) -> Request | None:
    """Return what the middlewares make of a request, or None if they answer it themselves."""
    path, user = url.removeprefix("a.org"), "forged"
    for step in steps:
        if step.get("allow"):  # the client is a stranger
            return None
        if step.get("redirect_from") and re.search(step["redirect_from"], f"https://a.org{path}"):
            return None
        for prefix in step.get("strip_prefixes", ()):
            path = path.removeprefix(prefix)
        user = step.get("request_headers", {}).get("X-User", user)
    return Request(path, user, is_tls)


def route_of(file: Tree, url: str) -> tuple[str, list[Tree]]:
    """Return the group and the middlewares that a job file has for a URL. The group may be ""."""
    groups = file["groups"]
    sites = {site: name for name, group in groups.items() for site in group.get("ingress", ())}
    site = max((site for site in sites if contains(site, url)), key=len, default="")
    if not site:
        return "", []
    steps = groups[sites[site]]["middlewares"]
    return sites[site], [step for step in steps if site in step.get("sites", [site])]


def intended(file: Tree, url: str) -> tuple[str, int, Request] | None:
    """Return the group, the port and the request that a job file makes of a URL, if any."""
    name, steps = route_of(file, url)
    if not name:
        return None
    group = file["groups"][name]
    request = through(steps, url, is_tls=group["ingress_tls"])
    return (name, site_target(group), request) if request else None


class Rollout:
    """A job whose every version leaves its tasks running, each on a node of its own."""

    def __init__(self) -> None:
        self.cluster = MeshCluster()
        self.history: list[Tree] = []
        self.tasks: dict[str, tuple[Task, Tree]] = {}  # by address, with the task's own group
        self.healthy: list[Tree] = []  # the versions whose tasks are running
        self.nodes: list[str] = []

    def start_tasks(self, state: str) -> None:
        if state == "running":
            self.healthy.append(self.history[-1])
        for name, group in self.history[-1]["groups"].items():
            self.nodes.append(node := f"n{len(self.nodes) + 1}")
            self.cluster.do(c.RegisterNode(mesh_facts(node)))
            [task] = self.cluster.assign("shop", name, [len(self.history)], node)
            self.cluster.report(task, state, image_port=IMAGE_PORT * group["ingress_image_port"])
            self.tasks[address(task, len(self.nodes))] = (task, group)

    def doors(self) -> set[tuple[str, Door]]:
        return {one for node in self.nodes for one in reached(self.cluster, node)}

    def check(self) -> None:
        for at, door in self.doors():
            task, group = self.tasks[at]
            newest = [file["groups"] for file in self.history if task.group in file["groups"]][-1]
            own, wanted = promised(group), promised(newest[task.group])
            assert door in own | wanted, "neither version exposes it"
            for doors in (own, wanted):
                assert any(
                    one.protocol == door.protocol
                    and (one.target == door.target or one.place == door.place != 0)
                    for one in doors
                ), "one of the versions keeps it private"
        for url in URLS:
            for at, port, request in self.deliveries(url):
                self.check_delivery(url, at, port, request)

    def deliveries(self, url: str) -> list[tuple[str, int, Request]]:
        """Return the address, port and request for each task that may get a request for the URL."""
        if not self.nodes:
            return []
        sites = SitePlanner(NodeId("id-n1")).plan(self.cluster.state)
        for site in sites:
            if contains(site.host + site.path, url):
                request = through(to_builtins(site.middlewares), url, is_tls=site.is_tls)
                return [(*to, request) for to in behind(self.cluster, "n1", site) if request]
        return []

    def check_delivery(self, url: str, at: str, port: int, request: Request) -> None:
        task, group = self.tasks[at]
        newest = self.history[-1]["groups"].values()
        sites = [site for one in newest for site in one.get("ingress", ())]
        assert any(contains(site, url) for site in sites), "the site was removed"
        steps = route_of(self.history[-1], url)[1]
        assert not any("allow" in step for step in steps), "the newest version keeps strangers out"
        # Versions with the same container share their tasks, which are updated in place.
        allowed = [
            intended(file, url)
            for file in self.history
            if container_of(file["groups"].get(task.group, {})) == container_of(group)
        ]
        if any((door.protocol, door.target) == ("tcp", port) for door in promised(group)):
            allowed.append(intended(self.history[-1], url))  # anyone can send it anything already
        assert (task.group, port, request) in allowed, "its own version would not send this"

    def check_availability(self) -> None:
        """Check the URLs that the newest version and all healthy versions expose."""
        for url in URLS:
            if all(intended(file, url) for file in (*self.healthy, self.history[-1])):
                assert self.deliveries(url), f"{url} fails"


def container_of(group: Tree) -> list[object]:
    return [group.get(key) for key in ("image", "ports", "ingress_image_port")]


@settings(max_examples=examples(400), deadline=None)
@given(
    st.lists(files(), min_size=2, max_size=3),
    st.sampled_from(["starting", "running"]),
    st.sampled_from([c.RollBackJob("shop", 1), c.StopJob("shop"), c.DeleteJob("shop")]),
)
def test_rollout_exposes_nothing_that_neither_version_exposes(
    versions: list[Tree], state: str, ending: c.Body
) -> None:
    rollout = Rollout()
    for number, file in enumerate(versions):
        file["meta"] = {"number": str(number)}  # equal files would not make a new version
        assert isinstance(rollout.cluster.submit(parse_tree(file)), JobAccepted)
        rollout.history.append(file)
        rollout.check()
        rollout.start_tasks(state if number else "running")
        rollout.check()
    rollout.cluster.do(ending)
    if isinstance(ending, c.RollBackJob):
        rollout.history.append(versions[0])
    rollout.check()


@settings(max_examples=examples(200), deadline=None)
@given(files(), files(), st.sampled_from(["starting", "running"]), st.booleans())
def test_url_that_both_versions_expose_is_served_throughout_a_rollout_and_its_rollback(
    old: Tree, new: Tree, state: str, has_same_ports: bool
) -> None:
    for group in (*old["groups"].values(), *new["groups"].values()):
        if has_same_ports:  # most real rollouts keep their one private port
            group["ports"] = {"http": {"target": 80, "protocol": "tcp"}}
            group["ingress_image_port"] = False
    for group in new["groups"].values():
        group["image"] = "newer"
    rollout = Rollout()
    for file, reached_state in ((old, "running"), (new, state)):
        assert isinstance(rollout.cluster.submit(parse_tree(file)), JobAccepted)
        rollout.history.append(file)
        if file is new:
            rollout.check_availability()
        rollout.start_tasks(reached_state)
        rollout.check()
        rollout.check_availability()
    rollout.cluster.do(c.RollBackJob("shop", 1))
    rollout.history.append(old)
    rollout.check()
    rollout.check_availability()


@settings(max_examples=examples(60), deadline=None)
@given(files())
def test_job_with_one_version_exposes_exactly_what_its_file_says(file: Tree) -> None:
    rollout = Rollout()
    rollout.cluster.submit(parse_tree(file))
    rollout.history.append(file)
    rollout.start_tasks("running")
    expected = {(at, door) for at, (_, group) in rollout.tasks.items() for door in promised(group)}
    assert rollout.doors() == expected
    for url in URLS:
        found = [(rollout.tasks[at][0].group, *rest) for at, *rest in rollout.deliveries(url)]
        assert found == [one for one in [intended(file, url)] if one]
