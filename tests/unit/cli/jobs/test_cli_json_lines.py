"""Tests for the `-o json` output of commands that wait for an operation to finish.

Each command prints progress lines and then a final line with the outcome, in a format that all
commands share.
"""

import json
import re
from pathlib import Path

import click
import msgspec
import pytest

from cube.cli.root import COMMANDS, make_root
from cube.cli.waiting import json_lines
from cube.jobfile.render import render
from cube.model import commands as c
from cube.model.views.tasks import TaskView
from tests.fakes.served import served
from tests.support.builders import job_spec
from tests.support.cli.progress_output import task
from tests.support.command_line import cube

ROOT = Path(__file__).resolve().parents[4]
FIELDS = {name: set(shape.__struct_fields__) | {"event"} for name, shape in (
    ("change", json_lines._Change), ("task", json_lines._Task), ("outcome", json_lines._Outcome),
)}  # fmt: skip

WAITING = {
    "run FILE --yes": "run FILE --check-version 9",
    "update shop --count 4": "update nix --count 3",
    "scale shop=4": "scale nix=3",
    "restart shop": "restart nix",
    "restart shop.web.0": "restart shop.web.9",
    "rollback shop 1": "rollback shop 7",
    "start shop": "start nix",
    "node drain n1": "node drain nix",
}


@pytest.mark.parametrize(("words", "refused"), WAITING.items(), ids=str)
async def test_last_line_of_json_progress_output_reports_the_result_and_exit_code(
    words: str, refused: str, tmp_path: Path
) -> None:
    spec = job_spec("shop", web={"count": 2})
    file = tmp_path / "job.json"
    file.write_text(json.dumps(render(spec)))
    async with served() as api:
        api.world.running(spec)
        api.world.do(c.ScaleJob("shop", {"web": 3}))
        for line, result in ((words, "detached"), (refused, "failed")):
            is_job = result == "detached" and "shop.web" not in line
            line = line.replace("FILE", str(file)) + (" --detach" if is_job else "")
            code, out, _ = await cube(api, f"{line} -o json")
            lines = [json.loads(text) for text in out.splitlines()]
            assert [set(one) for one in lines] == [FIELDS[one["event"]] for one in lines]
            assert (lines[-1]["result"], lines[-1]["code"]) == (result, code), out
            assert bool(code) == (result == "failed")
            events = ["outcome"] if code else ["change", "outcome"]
            assert [one["event"] for one in lines] == events


def test_every_command_that_waits_is_covered_by_the_test_of_json_progress_output() -> None:
    root = make_root()
    waiting = {
        name
        for name in COMMANDS
        if getattr(root.get_command(None, name), "waits", False)  # type: ignore[arg-type]
    }
    assert waiting | {"node"} == {words.split()[0] for words in WAITING}


def test_json_progress_line_for_a_task_is_printed_only_when_its_state_changes(
    capsys: pytest.CaptureFixture[str],
) -> None:
    shown = json_lines.TaskLines()
    polls: list[list[TaskView]] = [
        [task(0, "starting")],
        [task(0, "starting")],
        [task(0)],
        [task(0), task(1, "pending", "no room")],
    ]  # fmt: skip
    for tasks in polls:
        shown.update([msgspec.structs.replace(one, node_id=one.node_name) for one in tasks])
    records = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [(one["task"], one["node"], one["state"], one["message"]) for one in records] == [
        ("j.g.0", "n1", "starting", ""),
        ("j.g.0", "n1", "running", ""),
        ("j.g.1", "", "pending", "no room"),
    ]  # fmt: skip


def test_aborting_a_prompt_in_json_mode_reports_the_command_as_interrupted(
    capsys: pytest.CaptureFixture[str],
) -> None:
    json_lines.JsonReport(is_enabled=True).failed(click.Abort(), has_address=True)
    outcome = json.loads(capsys.readouterr().out)
    assert (outcome["result"], outcome["code"]) == ("interrupted", 130)


def test_documented_json_progress_lines_have_the_same_fields_as_the_real_output() -> None:
    [block] = re.findall(
        r"```json\n(.*?)```", (ROOT / "docs/reference/scripts.md").read_text(), re.S
    )
    lines = [json.loads(line) for line in block.splitlines()]
    assert {one["event"]: set(one) for one in lines} == FIELDS
