"""Tests that `cube run`, `cube plan` and `cube job validate` say each thing once, in Compose's terms."""

import json
from pathlib import Path
from typing import Any

import pytest
from msgspec import convert
from msgspec.structs import replace

from cube.cli.images import transfer
from cube.cli.waiting import progress
from cube.client.registry_port import Passed
from cube.model.closed_ports import PORT_CLOSED
from cube.model.spelling import Spelling
from cube.model.views.tasks import TaskView
from tests.e2e.harness import wait_for
from tests.fakes.served import served
from tests.support.builders import job_spec
from tests.support.command_line import cube

# The command line warns about the variable, and the agent about the dependency.
WARNED = {"environment": {"A": "${UNSET_IN_TESTS}"}, "x-cube": {"depends_on": ["other/db"]}}


def write(directory: Path, **web: object) -> str:
    file = directory / "compose.yaml"
    file.write_text(json.dumps({"name": "shop", "services": {"my_web": {"image": "a", **web}}}))
    return str(file)


def warnings(text: str) -> set[str]:
    return {line for line in text.splitlines() if line.startswith("warning: ")}


async def test_warnings_are_the_same_everywhere_and_a_deploy_gives_only_new_ones(
    tmp_path: Path,
) -> None:
    file = write(tmp_path, **WARNED)
    async with served() as api:
        validated = await cube(api, "job", "validate", file)
        planned = await cube(api, "plan", file)
        first = await cube(api, "run", "--detach", file)
        second = await cube(api, "run", "--detach", write(tmp_path, image="b", **WARNED))
        third = await cube(api, "run", "--detach", write(tmp_path, user="$ALSO_UNSET", **WARNED))
    assert len(warnings(first.err)) == 2, first.err
    assert warnings(validated.err) == warnings(planned.err) == set(first.err.splitlines()[-3:-1])
    assert (second.code, warnings(second.err)) == (0, set())
    [new] = warnings(third.err)
    assert "ALSO_UNSET" in new


async def test_plan_shows_a_key_only_if_it_changes_and_names_are_as_written(tmp_path: Path) -> None:
    async with served() as api:
        new = (await cube(api, "plan", write(tmp_path))).out
        await cube(api, "run", "--detach", write(tmp_path))
        changed = (await cube(api, "plan", write(tmp_path, image="b"))).out
        assert (await cube(api, "scale", "--detach", "shop/my_web=2")).code == 0
    assert new.startswith("project shop is new:\n  my_web  start 1 container on ")
    assert ".image" not in new and "services.my_web.image  a → b" in changed


@pytest.mark.parametrize("keys", [{"scale": 0}, {"x-cube": {"cron": {"schedule": "@daily"}}}])
async def test_plan_says_that_a_service_without_containers_is_added_or_removed(
    tmp_path: Path, keys: dict[str, object]
) -> None:
    file = write(tmp_path, **keys)
    async with served() as api:
        assert "my_web  added" in (await cube(api, "plan", file)).out
        await cube(api, "run", "--detach", file)
        other = {"name": "shop", "services": {"worker": {"image": "a"}}}
        (tmp_path / "compose.yaml").write_text(json.dumps(other))
        assert "without a restart" not in (await cube(api, "plan", file)).out


async def test_log_has_a_line_for_each_step_of_a_service_and_during_a_long_one(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with served() as api:
        api.world.running(job_spec("shop"), "n1")
        listed: Any = await api.get("/v1/tasks")
    old = convert(listed["items"][0], TaskView)
    db = replace(old, id="db", group="db")
    display = progress.ServiceLines(Spelling("compose"))
    display.update([db, old], behind={old.id})
    for state in "scheduled", "preparing", "starting", "running":
        monkeypatch.setattr(progress, "SILENCE_S_MAX", 0 if state == "starting" else 3600)
        display.update([db, replace(old, id="new", state=state)])
    assert [line.partition(" (")[0] for line in capsys.readouterr().err.splitlines()] == [
        "  db   unchanged",
        "  web  starting on n1",
        "  still waiting for shop.web.0: starting",
        "  web  1 of 1 running",
    ]


def test_silent_step_reports_that_it_is_still_running(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "SILENCE_S_MAX", 0.01)
    with progress.still("building web"):
        wait_for("a line is printed", lambda: "still building web" in capsys.readouterr().err)


async def test_closed_port_is_named_once_in_each_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with served() as api:
        api.world.running(job_spec("shop"), "n1")
        listed: Any = await api.get("/v1/tasks")
    closed = {"health": "unknown", "reason": PORT_CLOSED, "message": "nothing listens"}
    monkeypatch.setattr(progress, "SILENCE_S_MAX", 0)
    progress.ServiceLines(Spelling("compose")).update(
        [convert(listed["items"][0] | closed, TaskView)]
    )
    assert "shop.web.0: running, but nothing listens (" in capsys.readouterr().err


def test_push_shows_its_bytes_while_the_last_layer_is_sent(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    display = transfer.Progress("web", layers=2)
    blobs = {"the small layer", "the config"}
    display.show(Passed(sent=blobs, sent_bytes=2 << 20))
    display.show(Passed(sent=blobs, sent_bytes=3 << 20))
    monkeypatch.setattr(transfer, "SILENCE_S_MAX", 0)
    display.show(Passed(sent=blobs, sent_bytes=90 << 20))
    assert capsys.readouterr().err.splitlines() == [
        "  web  1 of 2 layers, 2 MiB sent",
        "  web  1 of 2 layers, 90 MiB sent",
    ]
