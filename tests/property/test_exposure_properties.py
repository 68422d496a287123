"""Property tests that a rollout exposes nothing that neither version of a job exposes.

The oracle reads the job files, as a user would. What is exposed is found by following a node's
network plan and its proxy's upstreams to the tasks.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cube.jobfile.read import parse_tree
from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.outcome import JobAccepted
from cube.model.task import Task
from cube.network.core.values import Endpoint
from cube.sites.core.proxy_config import SitePlanner
from tests.fakes.mesh_cluster import MeshCluster, address, mesh_facts
from tests.support.examples import examples

pytestmark = pytest.mark.promise("P1")

Tree = dict[str, Any]
ASSIGNED_FIRST = 20_000  # MeshCluster assigns host ports from here on
IMAGE_PORT = 90


class Door(NamedTuple):
    """A way in. `entry` is a site, or the address and number of a port; 0 is an assigned number."""

    entry: str | tuple[str, int]
    protocol: str
    target: int

    @property
    def place(self) -> str | int:
        return self.entry if isinstance(self.entry, str) else self.entry[1]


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
            {"host": number, "address": "192.0.2.1"},
            {"host": number, "address": "192.0.2.1", "count": 2},
        ]
        ports[name] = draw(st.sampled_from(ways)) | {
            "target": draw(st.sampled_from([80, 90])),
            "protocol": "tcp" if name == "http" else draw(st.sampled_from(["tcp", "tcp", "udp"])),
        }
    tcp = [name for name, port in ports.items() if port["protocol"] == "tcp"]
    return {
        "image": "image",
        "ports": ports,
        "ingress_image_port": "http" not in tcp and len(tcp) != 1,
    }


@st.composite
def files(draw: st.DrawFn) -> Tree:
    names = draw(st.sampled_from([["web"], ["web"], ["front"], ["web", "front"]]))
    numbers = [[8000, 8010, 8020], [8030, 8040, 8050]]
    found = {name: draw(groups(own)) for name, own in zip(names, numbers, strict=False)}
    for site in ("a.org", "a.org/admin"):
        if owner := draw(st.sampled_from(["", *names])):
            found[owner].setdefault("ingress", []).append(site)
    for group in found.values():
        group["count"] = 8
        group["ingress_image_port"] &= "ingress" in group
        group["update"] = {"canaries": draw(st.integers(0, 1))}
    return {"name": "shop", "type": "service", "groups": found}


def promised(group: Tree) -> set[Door]:
    """Return what the group's table in a job file opens, according to docs/network.md."""
    doors = set()
    for port in group["ports"].values():
        at = port.get("address", "")
        for key in ("publish", "host"):
            if key in port and at != "127.0.0.1":
                first = 0 if port[key] == "any" else port[key]
                for n in range(port.get("count", 1)):
                    doors.add(Door((at, first + n), port["protocol"], port["target"] + n))
    tcp = {
        name: port["target"] for name, port in group["ports"].items() if port["protocol"] == "tcp"
    }
    target = (
        IMAGE_PORT
        if group["ingress_image_port"]
        else tcp.get("http") or min(tcp.values(), default=0)
    )
    return doors | {Door(site, "tcp", target) for site in group.get("ingress", ())}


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
    services = {service.address: service for service in plan.services}
    for site in SitePlanner(NodeId(f"id-{node}")).plan(cluster.state):
        for upstream in site.upstreams:
            host, number = upstream.split(":")
            endpoints: tuple[Endpoint, ...] = (Endpoint(host),)
            if service := services.get(host):
                by_port = {(one.protocol.value, one.port): one.endpoints for one in service.by_port}
                endpoints = by_port.get(("tcp", int(number)), service.endpoints)
            for to in endpoints:
                yield to.address, Door(site.host + site.path, "tcp", to.port or int(number))


class Rollout:
    """A job whose every version leaves its tasks running, each on a node of its own."""

    def __init__(self) -> None:
        self.cluster = MeshCluster()
        self.history: list[Tree] = []
        self.tasks: dict[str, tuple[Task, Tree]] = {}  # by address, with the task's own group
        self.nodes: list[str] = []

    def start_tasks(self, state: str) -> None:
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
            if isinstance(door.entry, str):
                sites = [one.get("ingress", ()) for one in self.history[-1]["groups"].values()]
                assert any(door.entry in some for some in sites), "the site was removed"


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


@settings(max_examples=examples(60), deadline=None)
@given(files())
def test_job_with_one_version_exposes_exactly_what_its_file_says(file: Tree) -> None:
    rollout = Rollout()
    rollout.cluster.submit(parse_tree(file))
    rollout.history.append(file)
    rollout.start_tasks("running")
    expected = {(at, door) for at, (_, group) in rollout.tasks.items() for door in promised(group)}
    assert rollout.doors() == expected
