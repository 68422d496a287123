"""Tests for what `cube host upgrade` and `cube host reboot` announce, and what they wait for."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from cube.cli.commands.hosts import health, planning, rebooting, remote, rolling, upgrading
from cube.cli.commands.hosts.survey import Host, Member
from cube.cli.commands.nodes import drain
from cube.cli.exits import FAILED, TIMED_OUT
from cube.client.client import Client
from cube.client.contexts import Context, Contexts
from cube.client.ssh import Destination
from cube.model import commands as c
from cube.model.lifecycle import NodeStatus
from tests.fakes.clock import FakeTime
from tests.fakes.served import Served, served
from tests.support.builders import TERM, World, job, job_spec, node_facts
from tests.support.command_line import cube


def three_nodes() -> World:
    return World(*(node_facts(f"n{number}", number) for number in (1, 2, 3)))


async def ask[T](api: Served, question: Callable[[Client], T]) -> T:
    with Client([f"http://{api.address}"]) as client:
        return await asyncio.to_thread(question, client)


def database(volume: str, **more: object) -> dict[str, object]:
    mounts = [{"type": "volume", "source": volume, "target": "/data"}]
    return {"driver": "docker", "image": "db", "ports": {}, "mounts": mounts, **more}


@pytest.mark.parametrize("command", ["host upgrade --yes", "host add root@192.0.2.9 --yes"])
async def test_cluster_of_an_unsupported_release_is_refused_before_any_host_is_contacted(
    command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = three_nodes()
    world.state = msgspec.structs.replace(world.state, level=6)
    world.do(c.RegisterNode(msgspec.structs.replace(node_facts("n2", 2), level=6, version="0.5.0")))
    monkeypatch.setattr(remote, "run", lambda *_: pytest.fail("a host was contacted"))
    async with served(world) as api:
        done = await cube(api, command)
    assert done.code == FAILED
    assert "n2 runs Cube 0.5.0" in done.err
    assert "cube volume export" in done.err


async def test_reboot_names_the_tasks_that_have_no_stand_in() -> None:
    world = three_nodes()
    world.running(job_spec("pair", web={"count": 2}), "n1", "n2")
    world.running(job_spec("overlap", web={"update": {"order": "start-first"}}), "n1")
    world.running(job_spec("single"), "n1")
    world.running(job_spec("blog", db=database("posts")), "n1")
    pinned = database(
        "notes", placement={"constraints": [{"attribute": "node.name", "value": "n1"}]}
    )
    world.running(job_spec("pinned", db=pinned), "n1")
    world.running(job_spec("report", "batch"), "n1")
    world.running(job_spec("away"), "n2")

    def lines(client: Client) -> list[str]:
        jobs = {job.name: job for job in client.jobs()}
        return sorted(
            rebooting.interruptions(client.plan_node("n1", "drain"), jobs, client.tasks())
        )

    async with served(world) as api:
        assert await ask(api, lines) == [
            "down until the host is back: pinned.db.0",
            "down while it restarts on another host: single.web.0",
            "down while its volumes move: blog.db.0",
            "stopped unless finished within 5m: report.web.0",
        ]


async def test_upgrade_names_the_groups_that_a_slow_restart_would_stop() -> None:
    world = three_nodes()
    world.running(job_spec("shop", web={}, ledger={"at_most_one": True}), "n1")
    world.running(job("wiki", max_loss_ms=60_000), "n1")
    async with served(world) as api:
        lines = list(upgrading.interruptions(await ask(api, Client.jobs)))
    assert lines[1].endswith("longer than their lost_after: shop/ledger")
    assert "wiki" not in str(lines)


async def test_node_that_is_down_is_taken_first_and_the_leader_last() -> None:
    world = three_nodes()
    world.do(c.SetNodeStatus(TERM, world.state.node_names["n3"], NodeStatus.DOWN, "gone"))
    async with served(world) as api:
        nodes = await ask(api, Client.nodes)
    assert [node.name for node in rolling.in_order(nodes)] == ["n3", "n2", "n1"]


@pytest.fixture
def claims(monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    """Replace ssh. The result maps each host to the number of the node that it claims to be."""
    numbers = {"first": 1}

    def survey(destination: Destination) -> Host:
        node_id = node_facts("n", numbers[destination.host]).id
        member = Member(node_id, "cluster", "cube", "10.0.0.1")
        return Host(destination=destination, boot=destination.host, member=member)

    monkeypatch.setattr(rolling, "survey", survey)
    monkeypatch.setattr(
        rolling, "known_destinations", lambda _: [Destination("", h) for h in numbers]
    )
    return numbers


@pytest.mark.usefixtures("claims")
async def test_api_and_command_line_wait_only_for_what_has_got_worse(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = three_nodes()
    tasks = world.running(job_spec("shop", web={"count": 3}), "n1", "n2", "n2")
    world.report(tasks[2], "failed")
    world.submit(job_spec("broken"))
    loop = asyncio.get_running_loop()

    async def do_harm() -> None:
        world.report(tasks[0], "failed")
        world.do(c.SetNodeStatus(TERM, world.state.node_names["n3"], NodeStatus.DOWN, "gone"))

    monkeypatch.setattr(health, "time", FakeTime())
    monkeypatch.setattr(
        rebooting, "_cycle", lambda *_: asyncio.run_coroutine_threadsafe(do_harm(), loop).result()
    )
    async with served(world) as api:
        check = {"baseline": (await api.post("/v1/cluster/health", {}))["baseline"]}
        assert (await api.post("/v1/cluster/health", check))["waiting_for"] == []
        done = await cube(api, "host reboot n1 --yes --timeout 8s")
        faults = (await api.post("/v1/cluster/health", check))["waiting_for"]
    assert faults == ["n3 is down", "shop/web has 1 of 3 healthy tasks"]
    assert done.code == TIMED_OUT
    why = done.err.partition("why:")[2].partition("try:")[0]
    assert [line.strip() for line in why.strip().splitlines()] == faults


async def test_two_hosts_that_claim_one_node_stop_the_command(claims: dict[str, int]) -> None:
    claims["stolen"] = 1
    async with served(three_nodes()) as api:
        done = await cube(api, "host reboot n1 --yes")
    assert "first and stolen both claim to be n1" in done.err


@pytest.mark.usefixtures("claims")
@pytest.mark.parametrize("was_draining", [False, True])
async def test_interrupted_reboot_ends_only_its_own_drain(
    was_draining: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(rebooting, "_restart", interrupt)
    async with served(three_nodes()) as api:
        if was_draining:
            await cube(api, "node drain n1 --detach")
        done = await cube(api, "host reboot n1 --yes")
        assert (await ask(api, lambda client: client.node("n1"))).draining == was_draining
    assert "to continue: cube host reboot n1" in done.err
    assert ("cube node undrain n1" in done.err) == was_draining


@pytest.mark.usefixtures("claims")
@pytest.mark.parametrize("words", ["host reboot n1 --yes", "node drain n1"])
@pytest.mark.parametrize("trusted", ["", "192.0.2.7"])
async def test_drain_gives_trusted_balancers_time_to_notice(
    words: str, trusted: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    clock = FakeTime()
    for module in (drain, rebooting):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(rebooting, "_restart", interrupt)
    async with served(three_nodes()) as api:
        await cube(api, f"cluster settings ingress_trusted_proxies={trusted}")
        done = await cube(api, words)
    assert ("for load balancers to notice" in done.err) == (clock.at_s >= 30) == bool(trusted)
    assert ("because ingress_trusted_proxies is set" in done.err) == bool(trusted)


@pytest.mark.usefixtures("claims")
async def test_reboot_names_existing_problems_before_it_asks() -> None:
    world = three_nodes()
    world.submit(job_spec("big", web={"resources": {"memory": "1TiB"}}))
    async with served(world) as api:
        done = await cube(api, "host reboot n1")
    assert "existing problem: big/web has 0 of 1 healthy tasks" in done.err


async def test_removing_a_node_forgets_its_ssh_address(tmp_path: Path) -> None:
    world = World(node_facts("n1", 1), node_facts("n2", 2, public="203.0.113.2"))
    world.do(c.SetNodeStatus(TERM, world.state.node_names["n2"], NodeStatus.DOWN, "gone"))
    contexts, other = Contexts({"XDG_CONFIG_HOME": str(tmp_path)}), "https://203.0.113.1:7700"
    contexts.save(Context(name="prod", addresses=("ssh://root@203.0.113.2", other)), "", "")
    async with served(world) as api:
        await cube(api, "node rm n2 --context prod", XDG_CONFIG_HOME=str(tmp_path))
    context = contexts.get("prod")
    assert context is not None
    assert context.addresses == (other,)


async def test_host_of_a_removed_or_lost_node_is_recognised() -> None:
    world = World(node_facts("n1", 1), node_facts("n2", 2, public="203.0.113.2"))
    world.do(c.SetNodeStatus(TERM, world.state.node_names["n2"], NodeStatus.DOWN, "gone"))
    async with served(world) as api:
        nodes = await ask(api, Client.nodes)
    gone = Host(
        destination=Destination("", "a"), member=Member("old", "cluster", "cube", "10.0.0.9")
    )
    empty = Host(destination=Destination("", "b"), dialled="203.0.113.2")
    assert [error.what for error in planning.former_nodes([gone, empty], nodes)] == [
        "a holds data from a node that is not in this cluster",
        "b has the address of node n2, but not its data",
    ]
