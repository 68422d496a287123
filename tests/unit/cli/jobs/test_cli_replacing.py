"""Tests that `cube run` never replaces a job by accident and that `cube update` edits one setting."""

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
from tests.support.command_line import TerminalInput

FILE = """
name = "front"
type = "service"
[groups.{group}]
driver = "process"
command = ["true"]
env = {{ PASSWORD = {{ secret = "db" }} }}
"""


async def cube(api: Served, *arguments: str) -> tuple[int, str]:
    """Run `cube` without a terminal and return its exit code and stderr."""
    done = await command_line.cube(api, *arguments)
    return done.code, done.err


def write_job_file(directory: Path, group: str = "web") -> str:
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "front.toml").write_text(FILE.format(group=group))
    return str(directory / "front.toml")


def newest(api: Served, name: str = "front") -> JobVersion:
    found = api.world.state.job_named(name)
    assert found is not None
    return found.versions[-1]


async def run(api: Served, *arguments: str) -> tuple[int, str]:
    return await cube(api, "run", "--detach", *arguments)


async def submit_front(api: Served, tmp_path: Path) -> str:
    """Submit the job `front` from a file and return the file's path."""
    assert (await cube(api, "secret", "set", "db", write_job_file(tmp_path / "shop" / "deploy")))[
        0
    ] == OK
    file = write_job_file(tmp_path / "shop" / "deploy")
    assert (await run(api, file))[0] == OK
    return file


async def test_replacing_a_job_defined_in_a_file_with_an_ad_hoc_command_needs_confirmation(
    tmp_path: Path,
) -> None:
    async with served() as api:
        await submit_front(api, tmp_path)
        code, err = await run(api, "--name", "front", "--", "sleep", "9")
        assert code == USAGE
        assert (
            "v1 was deployed from files in shop/deploy, but you are deploying from a command line"
            in err
        )
        assert "this run removes group web" in err
        assert "cube update front -- sleep 9" in err
        assert newest(api).version == 1
        assert (await run(api, "--yes", "--name", "front", "--", "sleep", "9"))[0] == OK
        assert list(newest(api).spec.groups) == ["main"]


async def test_project_does_not_replace_another_project_with_the_same_directory_name(
    tmp_path: Path,
) -> None:
    compose = "services:\n  web:\n    image: {}\n"
    async with served() as api:
        files = []
        for project in ("shop", "blog"):
            directory = tmp_path / project / "deploy"
            directory.mkdir(parents=True)
            (directory / "compose.yaml").write_text(compose.format(project))
            files.append(str(directory / "compose.yaml"))
        assert (await run(api, files[0]))[0] == OK
        code, err = await run(api, files[1])
        assert code == USAGE
        assert (
            "was deployed from files in shop/deploy, but you are deploying from files in blog/deploy"
            in err
        )
        assert "--project NAME" in err
        planned, err = await cube(api, "plan", files[1])
        assert planned == FAILED
        assert "warning: v1 was deployed from files in shop/deploy" in err
        assert newest(api, "deploy").version == 1


async def test_another_checkout_of_a_project_updates_its_job_without_confirmation(
    tmp_path: Path,
) -> None:
    async with served() as api:
        await submit_front(api, tmp_path)
        copy = write_job_file(tmp_path / "builds" / "1234" / "shop" / "deploy")
        Path(copy).write_text(Path(copy).read_text().replace("true", "false"))
        assert (await run(api, copy))[0] == OK
        assert newest(api).version == 2


async def test_resubmitting_a_job_with_a_renamed_task_group_needs_confirmation(
    tmp_path: Path,
) -> None:
    async with served() as api:
        file = await submit_front(api, tmp_path)
        assert (await run(api, write_job_file(tmp_path / "blog")))[0] == OK, "it replaces nothing"
        code, err = await run(api, write_job_file(Path(file).parent, "www"))
        assert code == USAGE
        assert "why: this run removes group web" in err
        assert f"cube run --yes {file}" in err


WEB = "services:\n  web: {image: web, volumes: ['up:/up']}\n"
CLEAN = "  clean: {image: clean, volumes: ['up:/up'], x-cube: {cron: {schedule: '@daily'}}}\n"


def write_shop(directory: Path, more: str) -> str:
    (directory / "compose.yaml").write_text(f"name: shop\nvolumes: {{up: }}\n{WEB}{more}")
    return str(directory / "compose.yaml")


@pytest.mark.parametrize(
    ("rest", "why"),
    [
        ("", "this run removes group clean"),
        ("  clean: {image: clean, volumes: ['up:/up']}\n", "clean would lose its schedule"),
    ],
)
async def test_dropping_a_scheduled_service_or_its_schedule_needs_confirmation(
    tmp_path: Path, rest: str, why: str
) -> None:
    async with served() as api:
        assert (await run(api, write_shop(tmp_path, CLEAN)))[0] == OK
        code, err = await run(api, write_shop(tmp_path, rest))
        assert (code, newest(api, "shop").version) == (USAGE, 1)
        assert why in err


async def test_run_is_listed_after_its_service_was_removed(tmp_path: Path) -> None:
    async with served() as api:
        await run(api, write_shop(tmp_path, CLEAN))
        await cube(api, "job", "trigger", "shop/clean")
        assert (await run(api, "--yes", write_shop(tmp_path, "")))[0] == OK
        assert "clean 1" in (await command_line.cube(api, "job", "runs", "shop")).out


async def test_plan_says_that_a_volume_becomes_shared(tmp_path: Path) -> None:
    async with served() as api:
        await run(api, write_shop(tmp_path, ""))
        plan = await command_line.cube(api, "plan", write_shop(tmp_path, CLEAN))
        assert "+ services.web.volumes /up: volume shop_up, shared" in " ".join(plan.out.split())


async def test_run_command_without_name_does_not_replace_a_job_running_another_script(
    tmp_path: Path,
) -> None:
    async with served() as api:
        assert (await run(api, "--", "python3", "a.py"))[0] == OK
        assert (await run(api, "--", "python3", "a.py", "-v"))[0] == OK
        code, err = await run(api, "--", "python3", "b.py")
        assert (code, "the existing job runs a.py" in err) == (USAGE, True), err
        assert (await run(api, "--name", "python3", "--", "python3", "b.py"))[0] == OK


class RacingClient(Client):
    """A client that simulates a concurrent change to the job before its first `times` submissions."""

    def __init__(self, api: Served, times: int) -> None:
        super().__init__([api.address])
        self.world, self.times = api.world, times

    def submit(self, *arguments: object, **named: object):  # type: ignore[no-untyped-def]
        if self.times:
            self.times -= 1
            self.world.do(c.RestartJob("front"))
        return super().submit(*arguments, **named)  # type: ignore[arg-type]


async def test_confirmation_is_requested_again_if_the_job_changed_in_the_meantime(
    tmp_path: Path,
) -> None:
    async with served() as api:
        await submit_front(api, tmp_path)
        data = FILE.format(group="www").encode()
        confirmed_versions: list[int] = []

        def go() -> None:
            def consent(loss: Loss) -> None:
                confirmed_versions.append(newest(api).version)

            new = Submission(data, "application/toml", "", "files shop/deploy")
            with RacingClient(api, 2) as client:
                submit(client, new, None, consent)

        await asyncio.to_thread(go)
        assert confirmed_versions == [1, 2, 3]
        assert newest(api).version == 4


@pytest.mark.parametrize(
    ("typed", "code"), [("\n", FAILED), ("n\n", FAILED), ("what?\n\n", FAILED), ("y\n", None)]
)
def test_replace_prompt_defaults_to_no(
    monkeypatch: pytest.MonkeyPatch, typed: str, code: int | None
) -> None:
    loss = Loss("replace job front", ("this run removes group web",))
    monkeypatch.setattr(sys, "stdin", TerminalInput(typed))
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
def test_job_origin_is_derived_from_the_git_remote(tmp_path: Path, url: str) -> None:
    repository(tmp_path / "workspace", url)
    assert origin_of(write_job_file(tmp_path / "workspace")) == "files shop"
    assert origin_of(write_job_file(tmp_path / "workspace" / "deploy")) == "files shop/deploy"
    worktree = tmp_path / "feature"
    worktree.mkdir()
    own = tmp_path / "workspace" / ".git" / "worktrees" / "feature"
    own.mkdir(parents=True)
    (own / "commondir").write_text("../..\n")
    (worktree / ".git").write_text(f"gitdir: {own}\n")
    assert origin_of(write_job_file(worktree)) == "files shop"


def test_job_file_outside_any_project_is_recorded_without_a_project_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "ann"))
    assert origin_of(write_job_file(tmp_path / "ann")) == "files"
    write_job_file(tmp_path / "ann" / "shop")
    monkeypatch.chdir(tmp_path / "ann" / "shop")
    assert origin_of("-") == "files"
    assert origin_of("-", is_compose=True) == "files shop"
    assert origin_of("/tmp/anything/job.toml") == "files"


# The `cube update` command


async def test_run_command_warns_before_reverting_an_edit_made_by_update_command(
    tmp_path: Path,
) -> None:
    async with served() as api:
        file = await submit_front(api, tmp_path)
        code, _ = await cube(
            api, "update", "front", "-e", "LOG=x", "--memory", "100MiB", "--detach"
        )
        assert code == OK
        now = newest(api)
        group = now.spec.groups["web"]
        assert group.env["LOG"] == "x" and "PASSWORD" in group.env
        assert group.resources.memory_bytes == 100 << 20
        assert now.origin == "files shop/deploy"
        code, err = await cube(api, "update", "front/web", "-e", "LOG=x", "--detach")
        assert (code, newest(api)) == (OK, now), err
        warning = "groups.web.env.LOG: was set by cube update"
        assert warning in (await cube(api, "plan", file))[1]
        code, err = await run(api, file)
        assert (code, warning in err) == (USAGE, True)
        code, err = await run(api, file, "--yes")
        assert (code, warning in err) == (OK, True)
        assert newest(api).edits == ()
        assert warning not in (await cube(api, "plan", file))[1]


async def test_update_command_with_plan_flag_changes_nothing(tmp_path: Path) -> None:
    async with served() as api:
        await submit_front(api, tmp_path)
        before = api.world.state
        code, err = await cube(api, "update", "front", "--count", "2", "--plan")
        assert (code, err) == (FAILED, "")
        assert api.world.state is before


@pytest.mark.parametrize(
    ("words", "code", "expected"),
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
async def test_common_mistakes_in_update_arguments_get_helpful_errors(
    tmp_path: Path, words: tuple[str, ...], code: int, expected: str
) -> None:
    async with served() as api:
        await submit_front(api, tmp_path)
        exit_code, err = await cube(api, "update", *words)
        assert (exit_code, expected in err) == (code, True), err
