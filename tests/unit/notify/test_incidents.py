"""Tests that each cause is one problem and one message, and that a second cause is not hidden."""

import json
import re
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from cube.api.attention import findings, shown
from cube.api.slots import SlotsOfJobs
from cube.manager.host_loss import HostLoss
from cube.model import commands as c
from cube.model import findings as f
from cube.model.cluster_warnings import Topic
from cube.model.incidents import CONSEQUENCES_MAX, Incident, grouped
from cube.model.lifecycle import NodeStatus
from cube.model.notifications import NO_NOTIFICATIONS
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    BackupRecord,
    FailureCode,
    OperationStep,
    VolumeFailure,
    VolumeSettings,
)
from cube.model.storage.standbys import AcknowledgeFailover
from cube.notify.core.damping import Damper
from cube.ports.volumes import VolumeSnapshot
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import served
from tests.support.builders import START_MS, facts, job_spec
from tests.support.cli.failover import mark
from tests.support.command_line import cube
from tests.support.compose_cluster import LINE, VOTERS, ComposeCluster, Tree, service
from tests.support.jargon import jargon_in
from tests.support.notify.loop import Rig
from tests.support.notify.outages import set_engine
from tests.support.notify.status_lines import without_backup
from tests.support.volume_operations import start

WEB = service("web", "uploads:/uploads")


def deployed(services: Tree, top: Tree) -> tuple[Rig, str]:
    """Return a rig with the project, and the host of its service `web`."""
    world = ComposeCluster()
    world.deploy(services, **top)
    world.fill_standbys()
    rig = Rig("ops", world=world)
    [home] = world.hosts()
    rig.elect(min(set("abc") - {home}))
    return rig, home


def incidents(rig: Rig) -> list[Incident]:
    return grouped(shown(rig.find(rig.world.state, rig.world.now_ms), None))


@pytest.mark.parametrize(
    ("services", "top", "line", "commands"),
    [
        ({"web": WEB}, LINE, r"shop is down: it should be back in about \d+s on \w, without", []),
        ({"web": service("web")}, {}, "shop is down: it is starting again on", []),
        ({"web": WEB}, {}, r"shop is down: it stays down .* \(uploads\) is only on", ["why shop"]),
        (
            {"web": WEB},
            {"x-cube": {"max_loss": "1m", "failover": "manual"}},
            "shop is down: it stays down .* will not fail over by itself",
            ["why shop", "volume failover shop_uploads"],
        ),
        (
            {"web": WEB, "front": service("front", deploy={"mode": "global"})},
            {},
            r"shop is partly down \(web\)",
            ["why shop"],
        ),
    ],
)
def test_dead_host_is_one_problem_that_says_whether_to_act(
    services: Tree, top: Tree, line: str, commands: list[str]
) -> None:
    rig, home = deployed(services, top)
    rig.world.down(home)
    rig.world.plan()
    [incident] = incidents(rig)
    assert incident.head.summary() == f"{home} is down"
    assert re.match(line, incident.lines()[0]), incident.lines()
    assert [text.removeprefix("cube ") for text in incident.commands()[1:]] == commands
    assert not jargon_in(*incident.lines())


@pytest.mark.parametrize("name", ["shop", "blog"])
def test_service_that_fits_nowhere_is_not_blamed_on_a_dead_host(name: str) -> None:
    huge = service("huge", mem_reservation="999g")
    rig, home = deployed({"web": WEB} | ({"huge": huge} if name == "shop" else {}), {})
    if name == "blog":
        rig.world.submit(job_spec(name, web={"resources": {"memory": "999GiB"}}))
    rig.world.down(home)
    rig.world.plan()
    host, *others = incidents(rig)
    assert host.head.subject == home
    members = (item for other in others for item in (other.head, *other.consequences))
    [unplaced] = [item for item in members if isinstance(item, f.Shortfall)]
    assert unplaced.job == name
    assert unplaced.count == 1


async def test_failover_causes_one_message_when_it_begins_and_one_when_it_ends() -> None:
    rig, home = deployed({"web": WEB}, LINE)
    world = rig.world
    world.down(home)
    world.plan()
    await rig.wait(4)
    after = HostLoss(world.state, world.now_ms, VOTERS).without(world.node(home))
    world.state = after.state
    world.now_ms = after.now_ms
    await rig.wait(20)
    [failover] = world.state.storage.failovers
    world.do(AcknowledgeFailover(failover.id))
    await rig.wait(20)
    assert rig.titles() == [f"{home} is down", "resolved: shop is down"]
    assert "were abandoned" in rig.sender.sent[1][1].body


async def test_promised_recovery_that_does_not_come_causes_another_message() -> None:
    rig, home = deployed({"web": WEB}, LINE)
    rig.world.down(home)
    rig.world.plan()
    await rig.wait(300)  # nothing here runs the failover
    assert rig.titles() == [f"{home} is down", "shop is down"]
    assert "should have been back by now" in rig.sender.sent[1][1].body


@pytest.mark.parametrize(("cause", "is_resolved"), [("node/n1", False), ("node/n2", True)])
def test_failover_is_not_resolved_while_a_name_leads_to_the_dead_host(
    cause: str, is_resolved: bool
) -> None:
    failover = f.FailoverPossible("db", "", cause="node/n1").record()
    known = replace(NO_NOTIFICATIONS, open={failover.key: failover})
    site, damper = [f.SiteDown("shop", "a.org", 1, cause=cause)], Damper()
    damper.step(known, site, 0, 0, {})
    change = damper.step(known, site, 600_000, 600_000, {})
    assert (change is not None and failover.key in change.closed) is is_resolved


def test_backups_that_fail_for_one_reason_share_a_message_and_a_bounded_list() -> None:
    failed = [f.BackupFailed(f"v{number}", cause="repository/unreachable") for number in range(20)]
    damper = Damper()
    damper.step(NO_NOTIFICATIONS, failed[:1], 0, 0, {})
    change = damper.step(NO_NOTIFICATIONS, failed, 60_000, 60_000, {})
    assert change is not None and len(change.opened) == len(failed)
    [incident] = grouped(failed)
    assert len(incident.lines()) == CONSEQUENCES_MAX + 1


@given(st.dictionaries(st.sampled_from("abcde"), st.sampled_from(["", *"abcdef"])))
def test_every_finding_is_in_exactly_one_incident(causes: dict[str, str]) -> None:
    nodes = [f.NodeDown(name, cause=cause and f"node/{cause}") for name, cause in causes.items()]
    found = grouped(nodes)
    members = [item for incident in found for item in (incident.head, *incident.consequences)]
    assert sorted(item.subject for item in members) == sorted(causes)
    assert all(item.cause for incident in found for item in incident.consequences)


async def test_second_death_lists_an_outage_whose_first_notice_is_still_open() -> None:
    rig, home = deployed({"web": WEB, "huge": service("huge", mem_reservation="999g")}, {})
    for _ in range(2):
        rig.world.down(home)
        rig.world.plan()
        await rig.wait(10)
        rig.world.down(home, NodeStatus.READY)
        rig.world.roll(120_000)
        await rig.wait(20)
    bodies = [message.body for _, message in rig.sender.sent if message.body.startswith(home)]
    assert ["is only on" in body for body in bodies] == [True, True]


async def test_dead_engine_gets_an_outlook_but_a_restart_of_docker_causes_no_message() -> None:
    rig, home = deployed({"web": WEB}, {})
    set_engine(rig.world, home, works=False)
    rig.world.fail(rig.world.live("shop", "web")[0])
    await rig.wait(10)
    assert rig.titles() == []
    await rig.wait(20)
    assert rig.titles() == [f"{home} cannot run tasks"]
    assert "shop is down: it stays down until you act" in rig.sender.sent[0][1].body


def test_backup_that_had_failed_before_a_host_died_stays_a_problem_of_its_own() -> None:
    world = without_backup(VolumeFailure(FailureCode.ENGINE, "it broke"))
    mark(world, "n2")
    found = findings(
        world.state, world.now_ms, {Topic.VOLUME_BACKUPS: ()}, SlotsOfJobs(), lambda *_: []
    )
    assert any(isinstance(incident.head, f.BackupFailed) for incident in grouped(found))


def test_deploying_the_restored_file_again_ends_the_report_of_a_failed_deploy() -> None:
    rig, _ = deployed({"web": service("web")}, {})
    world = rig.world
    assert isinstance(world, ComposeCluster)
    world.deploy({"web": service("web", mem_reservation="999g")})
    [incident] = incidents(rig)
    # Cube cannot know that the old version works, so it does not call the failure harmless.
    assert incident.head.advice().endswith("rolled back to v1")
    assert not world.deploy({"web": service("web")}).changed
    assert incidents(rig) == []


def test_host_with_many_projects_is_one_problem_that_begins_with_those_that_need_help() -> None:
    world = ComposeCluster("a")
    for number in range(40):
        world.submit(job_spec(f"app{number}", web={"resources": {"cpu": 0.01, "memory": "8MiB"}}))
    world.deploy({"web": WEB})
    world.do(c.RegisterNode(facts("b")))
    world.down("a")
    [incident] = incidents(Rig(world=world))
    assert incident.lines()[0].startswith("shop is down: it stays down")
    assert incident.commands() == ("cube node show a", "cube why shop")


async def test_forecast_and_dashboard_get_a_services_name_as_written() -> None:
    world = ComposeCluster()
    world.deploy({"web_app": WEB})
    async with served(world, "a") as api:
        assert "stays down  shop/web_app: " in (await cube(api, "plan lose")).out
        [job] = json.loads((await cube(api, "job ls -o json")).out)["items"]
    assert job["services"] == {"web-app": "web_app"}


async def test_advised_restore_from_a_dead_host_works_and_says_what_was_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("cube.cli.commands.volumes.data.wait_for", Mock())
    rig, home = deployed({"web": WEB}, {})
    world = rig.world
    world.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:host/bucket")))
    start(world, "backup", home, home, ("shop_uploads",))
    record = BackupRecord(snapshot="a" * 64, at_ms=world.now_ms)
    world.do(AdvanceVolumeOperation("first1", OperationStep.DONE, backup=record))
    at_ms = START_MS - 600_000  # the fake's gossip last saw every node at START_MS
    backup = VolumeSnapshot(id="a" * 64, at_ms=at_ms, series={"shop_uploads": f"id-{home}"})
    world.down(home)
    world.plan()
    [advice] = re.findall("with cube (volume restore .*)", incidents(rig)[0].lines()[0])
    async with served(world, min(set("abc") - {home})) as api:
        api.shared.volumes = FakeLocalVolumes(backups=[backup])
        done = await cube(api, f"{advice} --yes")
    assert done.code == 0, done.err
    assert f"10m before the failure; later writes are only on {home}" in done.err
