"""Tests of a failover's notice, and of the offers with which `cube volume salvage` ends it."""

from collections.abc import AsyncIterator
from unittest.mock import AsyncMock

import pytest

from cube.data.recovery.abandoned_copies import abandoned_copies
from cube.data.volumes.claims import records_named
from cube.model import commands as c
from cube.model.errors import DriverFailed
from cube.model.finding_records import FindingCode
from cube.model.findings import DETAIL_CHARS_MAX, FailoverPossible, Finding
from cube.model.lifecycle import NodeStatus
from cube.model.notifications import Notice
from cube.model.storage.standbys import RecordSalvage
from cube.model.units import format_time
from cube.notify.core.messages import compose
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import Served, served
from tests.support.api.forecast import three
from tests.support.builders import Machine, node_facts
from tests.support.cli.failover import finding, mark, shop, warning
from tests.support.command_line import TerminalInput, cube
from tests.support.compose_cluster import FILES, LINE, service
from tests.support.jargon import jargon_in
from tests.support.volume_operations import (
    assign_standby,
    finish_failover,
    node_id,
    record_round,
    start,
)
from tests.unit.compose.composing import composed

NAMES = "shop_media", "shop_uploads"
SILENT_MS = 60_000  # see finish_failover


@pytest.fixture
async def api() -> AsyncIterator[Served]:
    """Serve a project that has failed over from n2, which was lost 4 seconds after its copy."""
    world = three()
    web = service("web", "media:/media", "uploads:/uploads", **{"x-cube": {"on_partition": "stop"}})
    volumes: dict[str, object] = {"media": {}, "uploads": {}}
    tree = {"name": "shop", "services": {"web": web}, "volumes": volumes, **LINE}
    world.running(composed(tree, FILES).spec, "n2", format_="compose")
    record_round(world, assign_standby(world, "n2", "n1", *NAMES).id)
    world.now_ms += SILENT_MS  # each entry takes a second too
    mark(world, "n2")
    start(world, "failover", "n2", "n1", NAMES)
    finish_failover(world)
    async with served(world) as first, served(world, node="n2") as home:
        first.shared.volumes = FakeLocalVolumes()
        home.local_tasks.volumes |= dict.fromkeys(NAMES, True)
        yield first


def come_back(world: Machine, files: int, *, is_salvaged: bool = False) -> None:
    mark(world, "n2", NodeStatus.READY)
    for name in NAMES:
        world.do(RecordSalvage(node_id(world, "n2"), name, files, is_done=is_salvaged))


def found(world: Machine, code: FindingCode = FindingCode.FAILED_OVER) -> Finding:
    result = finding(world, code)
    assert result is not None
    return result


def message(announced: Finding) -> str:
    return compose("prod", [Notice(1, 0, (announced.record(),))]).body


async def reports(api: Served) -> list[str]:
    """Return the notice as each of its readers gets it. The dashboard shows /v1/volumes."""
    commands = [await cube(api, line) for line in ("status", "volume ls", "volume history shop")]
    texts = [done.out + done.err for done in commands]
    texts += [str(await api.get("/v1/volumes")), warning(api.world), message(found(api.world))]
    return [" ".join(text.split()) for text in texts]


@pytest.mark.parametrize("dismisses", [False, True])
@pytest.mark.parametrize("deletes", [False, True])
async def test_salvage_dismisses_and_deletes_only_if_each_is_agreed(
    api: Served, dismisses: bool, deletes: bool
) -> None:
    come_back(api.world, 1)
    answers = "".join("y\n" if agrees else "\n" for agrees in (True, dismisses, deletes))
    done = await cube(api, "volume salvage shop", stdin=TerminalInput(answers))
    assert done.code == 0, done.err
    assert "left out 1 file of shop (media); to keep a copy: cube volume export" in done.err
    assert api.world.state.storage.failovers[0].is_acknowledged == dismisses
    assert len(abandoned_copies(api.world.state)) == (0 if deletes else 2)
    assert ("cube volume ack shop" in done.err) != dismisses
    assert ("cube volume rm shop --abandoned" in done.err) != deletes


@pytest.mark.parametrize("refusals", [1, 100])
async def test_salvage_waits_for_a_copy_in_use_and_succeeds_either_way(
    api: Served, monkeypatch: pytest.MonkeyPatch, refusals: int
) -> None:
    in_use = DriverFailed("volume_in_use", "it is still used by a container", transient=True)
    outcomes = [*[in_use] * refusals, True, True]
    monkeypatch.setattr(type(api.local_tasks), "remove_volume", AsyncMock(side_effect=outcomes))
    monkeypatch.setattr("cube.cli.commands.volumes.salvage.DELETE_RETRY_S", 0)
    come_back(api.world, 1)
    done = await cube(api, "volume salvage shop", stdin=TerminalInput("y\n" * 3))
    assert done.code == 0, done.err
    assert ("cube volume rm shop --abandoned" in done.err) == (refusals > 1)


@pytest.mark.parametrize("is_salvaged", [False, True])
@pytest.mark.parametrize("option", ["--yes", "--dry-run"])
@pytest.mark.parametrize("has_terminal", [False, True])
async def test_salvage_in_a_script_neither_deletes_nor_dismisses(
    api: Served, option: str, has_terminal: bool, is_salvaged: bool
) -> None:
    come_back(api.world, 1, is_salvaged=is_salvaged)
    typed = "y\n" * 3
    stdin = TerminalInput(typed) if has_terminal else typed
    done = await cube(api, f"volume salvage shop {option}", stdin=stdin)
    assert done.code == 0, done.err
    assert len(abandoned_copies(api.world.state)) == 2
    assert not api.world.state.storage.failovers[0].is_acknowledged
    assert ("cube volume ack shop" in done.err) == (option == "--yes")


async def test_salvage_offers_nothing_while_the_old_host_is_down(api: Served) -> None:
    done = await cube(api, "volume salvage shop", stdin=TerminalInput("y\n" * 3))
    assert done.code and "n2 is down" in done.err and "?" not in done.err


async def test_salvage_of_one_volume_does_not_dismiss_the_files_of_another(api: Served) -> None:
    come_back(api.world, 1)
    await cube(api, "volume salvage shop_media", stdin=TerminalInput("y\n" * 3))
    [kept] = abandoned_copies(api.world.state)
    assert (kept.old.name, kept.needs_attention) == ("shop_uploads", True)


async def test_advice_ends_the_aftermath_with_one_command(api: Served) -> None:
    come_back(api.world, 0, is_salvaged=True)
    command = found(api.world).command().removeprefix("cube ")
    assert (await cube(api, command, stdin=TerminalInput("y\ny\n"))).code == 0
    assert finding(api.world, FindingCode.FAILED_OVER) is None
    assert not abandoned_copies(api.world.state)


async def test_notices_name_the_project(api: Served) -> None:
    assert message(found(api.world)).startswith("shop failed over")
    assert "cube volume history shop" in message(found(api.world)).splitlines()[-1]
    come_back(api.world, 1)
    assert message(found(api.world, FindingCode.FILES_ABANDONED)).startswith("shop lacks 1 file")
    for text in await reports(api):
        assert "ack shop_" not in text, text


async def test_notice_separates_the_lost_seconds_from_the_outage(api: Served) -> None:
    [failover] = api.world.state.storage.failovers
    for text in await reports(api):
        assert "were abandoned (up to about 4s of them)" in text
        assert "no more was lost in the 1m1s outage, unless the host" in text
        assert f"took writes until {format_time(failover.stopped_by_ms)}" in text
    detail = found(api.world).detail
    assert len(detail) < DETAIL_CHARS_MAX and not jargon_in(detail)


@pytest.mark.parametrize(
    ("event", "words"),
    [
        ("returned with files", "n2 may still have them"),
        ("returned without", "no file can be salvaged"),
        ("salvaged", "the new files have been salvaged"),
        ("deleted", "were abandoned"),
        ("removed", "n2 is no longer in the cluster"),
    ],
)
async def test_notice_says_where_the_writes_are_now(api: Served, event: str, words: str) -> None:
    if event == "removed":
        api.world.now_ms += SILENT_MS
        mark(api.world, "n1", NodeStatus.SUSPECT)  # the state learns the time from an entry
        mark(api.world, "n1", NodeStatus.READY)
        assert (await cube(api, "node rm n2 --yes")).code == 0
    else:
        come_back(api.world, int(event != "returned without"), is_salvaged=event == "salvaged")
    if event == "deleted":
        assert (await cube(api, "volume rm shop --abandoned --yes")).code == 0
    for text in await reports(api):
        assert words in text
        assert ("may still have" in text) == (event == "returned with files")


async def test_dead_host_is_to_be_removed_once_a_replacement_works() -> None:
    world = shop(max_loss_ms=90_000)
    mark(world, "n3")
    assert "node rm" not in message(found(world, FindingCode.NODE_DOWN))
    world.now_ms += 1_000
    world.do(c.RegisterNode(node_facts("n4", 4)))
    down = found(world, FindingCode.NODE_DOWN)
    assert "node rm" not in down.without_quorum().command()
    async with served(world) as api:
        for text in message(down), (await cube(api, "status")).out:
            assert "n4 has joined" in text and "cube node rm n3" in text
            assert "add a host" not in text
    mark(world, "n4")
    assert "node rm" not in message(found(world, FindingCode.NODE_DOWN))


async def test_message_that_reports_a_failover_does_not_say_resolved(api: Served) -> None:
    failed_over = found(api.world)
    waiting = FailoverPossible("shop_media", "", cause=failed_over.cause).record()
    assert "resolved" in compose("prod", [Notice(1, 0, (), (waiting,))]).body
    notice = Notice(1, 0, (failed_over.record(),), (waiting,))
    assert "resolved" not in compose("prod", [notice]).body


async def test_salvage_is_the_next_step_only_once_the_old_host_is_back(api: Served) -> None:
    assert "can be read: cube volume salvage shop" in (await cube(api, "volume ls")).err
    come_back(api.world, files=2)
    assert "next: cube volume salvage shop" in (await cube(api, "volume ls")).err


@pytest.mark.parametrize("has_line", [True, False])
@pytest.mark.parametrize("command", ["volume ack shop", "volume salvage shop"])
async def test_notice_can_be_dismissed_once_the_project_no_longer_mounts_the_volumes(
    api: Served, command: str, has_line: bool
) -> None:
    world = api.world
    come_back(world, 0)
    world.do(c.DeleteJob("shop"))
    for task in world.state.tasks.values():
        world.report(task, "completed")
    services = {"web": service("web", "files:/files")}
    tree = {"name": "shop", "services": services, "volumes": {"files": {}}}
    world.running(composed(tree | (LINE if has_line else {}), FILES).spec, "n1", format_="compose")
    assert all(record.is_retired for record in records_named(world.state, "shop_media"))
    assert "failed over" in (await cube(api, "volume history shop")).out
    done = await cube(api, command, stdin=TerminalInput("y\n" * 3))
    assert done.code == 0, done.err
    assert world.state.storage.failovers[0].is_acknowledged
