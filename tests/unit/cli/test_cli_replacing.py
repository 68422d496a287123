"""`cube run` replaces nothing by accident, and `cube update` changes one thing: against the real API."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from cube.cli.commands.jobs import run_submission
from cube.cli.commands.jobs.run_submission import Loss, Submission, submit
from cube.cli.exits import CONFLICT, FAILED, NOT_FOUND, OK, USAGE, CommandError
from cube.cli.files.origin import origin_of
from cube.client.client import Client
from cube.model import commands as c
from cube.model.cluster import JobVersion
from tests.fakes.served import Served, served
from tests.support import command_line
from tests.support.command_line import Typed

ROOT = Path(__file__).resolve().parents[3]
FILE = """
name = "front"
type = "service"
[groups.{group}]
driver = "process"
command = ["true"]
env = {{ PASSWORD = {{ secret = "db" }} }}
"""


async def cube(api: Served, *arguments: str) -> tuple[int, str]:
    """Exit code and standard error, without a terminal."""
    done = await command_line.cube(api, *arguments)
    return done.code, done.err


def written(directory: Path, group: str = "web") -> str:
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "front.toml").write_text(FILE.format(group=group))
    return str(directory / "front.toml")


def newest(api: Served, name: str = "front") -> JobVersion:
    found = api.world.state.job_named(name)
    assert found is not None
    return found.versions[-1]


async def run(api: Served, *arguments: str) -> tuple[int, str]:
    return await cube(api, "run", "--detach", *arguments)


async def with_front(api: Served, tmp_path: Path) -> str:
    """It came from this file."""
    assert (await cube(api, "secret", "set", "db", written(tmp_path / "shop" / "deploy")))[0] == OK
    file = written(tmp_path / "shop" / "deploy")
    assert (await run(api, file))[0] == OK
    return file


async def test_a_command_line_does_not_replace_what_came_from_a_file(tmp_path: Path) -> None:
    async with served() as api:
        await with_front(api, tmp_path)
        code, said = await run(api, "--name", "front", "--", "sleep", "9")
        assert code == USAGE
        assert "v1 came from files in shop/deploy, this run comes from a command line" in said
        assert "this run removes group web" in said
        assert "cube update front -- sleep 9" in said
        assert newest(api).version == 1
        assert (await run(api, "--yes", "--name", "front", "--", "sleep", "9"))[0] == OK
        assert list(newest(api).spec.groups) == ["main"]


async def test_two_projects_in_directories_of_one_name(tmp_path: Path) -> None:
    compose = "services:\n  web:\n    image: {}\n"
    async with served() as api:
        files = []
        for project in ("shop", "blog"):
            directory = tmp_path / project / "deploy"
            directory.mkdir(parents=True)
            (directory / "compose.yaml").write_text(compose.format(project))
            files.append(str(directory / "compose.yaml"))
        assert (await run(api, files[0]))[0] == OK
        code, said = await run(api, files[1])
        assert code == USAGE
        assert "came from files in shop/deploy, this run comes from files in blog/deploy" in said
        assert "--project NAME" in said
        planned, said = await cube(api, "plan", files[1])
        assert planned == FAILED
        assert "warning: v1 came from files in shop/deploy" in said
        assert newest(api, "deploy").version == 1


async def test_another_copy_of_the_same_project_is_no_other_project(tmp_path: Path) -> None:
    async with served() as api:
        await with_front(api, tmp_path)
        copy = written(tmp_path / "builds" / "1234" / "shop" / "deploy")
        Path(copy).write_text(Path(copy).read_text().replace("true", "false"))
        assert (await run(api, copy))[0] == OK
        assert newest(api).version == 2


async def test_a_renamed_group_is_asked_about_and_the_same_job_is_not(tmp_path: Path) -> None:
    async with served() as api:
        file = await with_front(api, tmp_path)
        assert (await run(api, written(tmp_path / "blog")))[0] == OK, "it replaces nothing"
        code, said = await run(api, written(Path(file).parent, "www"))
        assert code == USAGE
        assert "why: this run removes group web" in said
        assert f"cube run --yes {file}" in said


async def test_two_programs_that_have_no_name_of_their_own(tmp_path: Path) -> None:
    async with served() as api:
        assert (await run(api, "--", "python3", "a.py"))[0] == OK
        assert (await run(api, "--", "python3", "a.py", "-v"))[0] == OK
        code, said = await run(api, "--", "python3", "b.py")
        assert (code, "it runs a.py" in said) == (USAGE, True)
        assert (await run(api, "--name", "python3", "--", "python3", "b.py"))[0] == OK


class Racing(Client):
    """Somebody else changes the job after each look, so many times."""

    def __init__(self, api: Served, times: int) -> None:
        super().__init__([api.address])
        self.world, self.times = api.world, times

    def submit(self, *arguments: object, **named: object):  # type: ignore[no-untyped-def]
        if self.times:
            self.times -= 1
            self.world.do(c.RestartJob("front"))
        return super().submit(*arguments, **named)  # type: ignore[arg-type]


async def test_consent_is_for_the_version_that_was_looked_at(tmp_path: Path) -> None:
    async with served() as api:
        await with_front(api, tmp_path)
        data = FILE.format(group="www").encode()
        asked: list[int] = []

        def go() -> None:
            def consent(loss: Loss) -> None:
                asked.append(newest(api).version)

            new = Submission(data, "application/toml", "", "files shop/deploy")
            with Racing(api, 2) as client:
                submit(client, new, None, consent, lambda: None)

        await asyncio.to_thread(go)
        assert asked == [1, 2, 3]
        assert newest(api).version == 4


@pytest.mark.parametrize(
    ("typed", "code"), [("\n", FAILED), ("n\n", FAILED), ("what?\n\n", FAILED), ("y\n", None)]
)
def test_on_a_terminal_the_answer_is_no_unless_it_is_yes(
    monkeypatch: pytest.MonkeyPatch, typed: str, code: int | None
) -> None:
    loss = Loss("replace job front", ("this run removes group web",))
    monkeypatch.setattr(sys, "stdin", Typed(typed))
    if code is None:
        run_submission.ask(loss, "cube run --yes x")
        return
    with pytest.raises(CommandError) as refusal:
        run_submission.ask(loss, "cube run --yes x")
    assert refusal.value.code == code


def repository(root: Path, url: str) -> None:
    (root / ".git").mkdir(parents=True)
    (root / ".git" / "config").write_text(
        f'[core]\n\tbare = false\n[remote "origin"]\n\turl = {url}\n'
    )


@pytest.mark.parametrize(
    "url",
    [
        "https://ci:s3cret@git.example.com/acme/shop.git",
        "git@git.example.com:acme/shop.git",
        "ssh://git@git.example.com:22/acme/shop/",
        "/srv/git/acme/shop.git",
    ],
)
def test_a_repository_is_known_by_its_remote(tmp_path: Path, url: str) -> None:
    repository(tmp_path / "workspace", url)
    assert origin_of(written(tmp_path / "workspace")) == "files shop"
    assert origin_of(written(tmp_path / "workspace" / "deploy")) == "files shop/deploy"
    worktree = tmp_path / "feature"
    worktree.mkdir()
    own = tmp_path / "workspace" / ".git" / "worktrees" / "feature"
    own.mkdir(parents=True)
    (own / "commondir").write_text("../..\n")
    (worktree / ".git").write_text(f"gitdir: {own}\n")
    assert origin_of(written(worktree)) == "files shop"


def test_a_loose_file_has_no_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "ann"))
    assert origin_of(written(tmp_path / "ann")) == "files"
    written(tmp_path / "ann" / "shop")
    monkeypatch.chdir(tmp_path / "ann" / "shop")
    assert origin_of("-") == "files"
    assert origin_of("-", is_compose=True) == "files shop"
    assert origin_of("/tmp/anything/job.toml") == "files"


# cube update


async def test_one_thing_is_changed_and_the_file_is_told_of_it(tmp_path: Path) -> None:
    async with served() as api:
        file = await with_front(api, tmp_path)
        code, _ = await cube(
            api, "update", "front", "-e", "LOG=x", "--memory", "100MiB", "--detach"
        )
        assert code == OK
        now = newest(api)
        group = now.spec.groups["web"]
        assert group.env["LOG"] == "x" and "PASSWORD" in group.env
        assert group.resources.memory_bytes == 100 << 20
        assert now.origin == "files shop/deploy"
        code, said = await cube(api, "update", "front/web", "-e", "LOG=x", "--detach")
        assert (code, newest(api)) == (OK, now), said
        told = "groups.web.env.LOG: was set by cube update"
        assert told in (await cube(api, "plan", file))[1]
        code, said = await run(api, file)
        assert (code, told in said) == (USAGE, True)
        code, said = await run(api, file, "--yes")
        assert (code, told in said) == (OK, True)
        assert newest(api).edits == ()
        assert told not in (await cube(api, "plan", file))[1]


async def test_a_plan_of_an_update_changes_nothing(tmp_path: Path) -> None:
    async with served() as api:
        await with_front(api, tmp_path)
        before = api.world.state
        code, said = await cube(api, "update", "front", "--count", "2", "--plan")
        assert (code, said) == (FAILED, "")
        assert api.world.state is before


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        ((), USAGE, "cube update shop/web --image nginx:1.28"),
        (("front",), USAGE, "nothing to change in front"),
        (("front", "--image", "x"), USAGE, "runs a process, which has no image"),
        (("front/wbe", "--count", "2"), NOT_FOUND, "cube update front/web --count 2"),
        (("front.web.0", "--count", "2"), USAGE, "cube update front/web --count 2"),
        (("front", "--env", "A"), USAGE, "expected NAME=VALUE, got 'A'"),
        (("fornt", "--count", "2"), NOT_FOUND, "did you mean front?"),
        (("front", "--memory", "lots"), USAGE, "groups.web.resources.memory"),
        (("front", "--count", "2", "--check-version", "7"), CONFLICT, "at version 1, not 7"),
        (("front", "--count", "2", "--check-version", "0"), CONFLICT, "front"),
        (("front", "--cpu", "inf"), USAGE, "groups.web.resources.cpu"),
        (("front", "--env", "A=\udcff"), USAGE, "groups.web.env.A"),
    ],
)
async def test_what_a_tired_person_types(
    tmp_path: Path, words: tuple[str, ...], code: int, said: str
) -> None:
    async with served() as api:
        await with_front(api, tmp_path)
        found, told = await cube(api, "update", *words)
        assert (found, said in told) == (code, True), told
