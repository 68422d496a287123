"""Tests that shell completion offers the right candidates and quotes them safely in real shells."""

import asyncio
import contextlib
import os
import pty
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest

from cube.cli.commands import completion_candidates
from cube.cli.commands.completion import split
from cube.cli.commands.completion_candidates import answer
from cube.model import commands as c
from tests.fakes.served import Served, served
from tests.support.builders import job_spec
from tests.support.programs import skip_if_missing

ROOT = Path(__file__).resolve().parents[3]
# Cube never allows such a node name, but a malicious server at the agent's address could return it.
HOSTILE_NAME = "it's;$(touch oops) `x`"
WAIT_S = 60


def test_commands_and_options_are_completed_without_a_cluster() -> None:
    for line, kind, some in (
        ("", "names", {"run", "ps", "node"}),
        ("node ", "names", {"drain", "ls"}),
        ("node dr", "names", {"drain"}),
        ("help node dr", "names", {"drain"}),
        ("ps --no", "names", {"--node", "--no-color"}),
        ("ps -o ", "names", {"json", "wide"}),
        ("rebalance --p", "names", {"--plan"}),
        ("rebalance --d", "names", {"--dry-run"}),
        ("ps --output=js", "names", {"--output=json"}),
        ("ps --cacert ", "files", set()),
        ("run ", "files", set()),
        ("run -- ", "files", set()),
        ("nonsense ", "names", set()),
        ("node ls ", "names", set()),
    ):
        *words, word = line.split(" ")
        found = answer(words, word)
        names = {name for name, _ in found.found}
        assert (found.kind, some - names) == (kind, set()), line
        assert not word or all(name.startswith(word) for name in names), line
        assert some or not names, line


async def test_job_task_and_node_names_are_completed_from_the_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv(completion_candidates.TIMEOUT_VARIABLE, str(WAIT_S))
    async with served() as api:
        api.world.running(job_spec("shop", web={"count": 2}, db={}))
        api.world.running(job_spec("show", web={}))
        for line, names in (
            ("status sh", ["shop", "show"]),
            ("logs shop/", ["shop/db", "shop/web"]),
            ("logs shop.w", ["shop.web.0", "shop.web.1"]),
            ("task show shop.d", ["shop.db.0"]),
            ("exec shop.d", ["shop.db.0"]),
            ("scale shop", ["shop/db=", "shop/web="]),
            ("scale shop/web=3 show", ["show/web="]),
            ("node drain ", ["n1", "n2"]),
            ("ps --node ", ["n1", "n2"]),
            ("plan drain n1", ["n1"]),
            ("rollback shop ", ["1"]),
            ("deployment show shop.", ["shop.v1"]),
            ("cp shop.db", ["shop.db.0:"]),
            ("status nix", []),
        ):
            words = ["--addr", api.address, *line.split(" ")]
            found = await asyncio.to_thread(answer, words[:-1], words[-1])
            assert sorted(name for name, _ in found.found) == names, line


def test_shell_completion_offers_no_candidates_when_the_cluster_is_unreachable() -> None:
    for words in (
        "--addr 127.0.0.1:1 ps",
        "--addr ftp://x ps",
        "--context nix ps",
        "--cacert /x ps",
    ):
        assert answer(words.split(), "") == completion_candidates.Answer("names"), words


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("cube logs sh", (["cube", "logs"], "sh", "")),
        ("cube  logs ", (["cube", "logs"], "", "")),
        (r"cube run my\ fi", (["cube", "run"], "my fi", "")),
        ("cube run 'my fi", (["cube", "run"], "my fi", "'")),
        ('cube run "it\'s" ""', (["cube", "run", "it's"], "", "")),
        ("cube x\\", (["cube"], "x", "")),
    ],
)
def test_command_line_is_split_as_bash_would_split_it(
    line: str, words: tuple[list[str], str, str]
) -> None:
    assert split(line) == words


# Tests with real shells


def _environment(api: Served, directory: Path) -> dict[str, str]:
    """Return an environment with a wrapper for `cube`.

    The wrapper handles completion requests normally and records all other invocations.
    """
    program = directory / "bin" / "cube"
    program.parent.mkdir()
    program.write_text(
        f'#!/bin/sh\n[ "$1" = completion ] && exec {shlex.quote(sys.executable)} -m cube "$@"\n'
        f'printf "%s\037" "$@" >> {directory}/given; echo >> {directory}/given\n'
    )
    program.chmod(0o755)
    return {
        "PATH": f"{program.parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT), "HOME": str(directory),
        "CUBE_ADDR": api.address, "CUBE_DATA_DIR": "/nonexistent", "TERM": "xterm", "LANG": "C.UTF-8",
        completion_candidates.TIMEOUT_VARIABLE: str(WAIT_S),
    }  # fmt: skip


def _type_into_shell(
    shell: list[str], keys: Sequence[str], directory: Path, environment: dict[str, str]
) -> list[list[str]]:
    """Type `keys` into a shell and return the arguments of each resulting `cube` call.

    The first item of `keys` only sets up completion. Shells process input in order, so no pauses
    are needed.
    """
    master, slave = pty.openpty()
    running = subprocess.Popen(
        shell,
        stdin=slave,
        stdout=slave,
        stderr=slave,
        cwd=directory,
        env=environment,
        start_new_session=True,
    )
    os.close(slave)
    os.set_blocking(master, False)
    shown, calls_file = b"", directory / "given"
    calls_file.touch()
    deadline = time.monotonic() + WAIT_S
    try:
        os.write(master, "".join(keys).encode())
        while calls_file.read_text().count("\n") < len(keys) - 1:
            assert time.monotonic() < deadline, shown.decode(errors="replace")
            time.sleep(0.02)
            with contextlib.suppress(BlockingIOError):
                shown += os.read(master, 1 << 16)
    finally:
        running.kill()
        running.wait()
        os.close(master)
    return [line.split("\x1f")[:-1] for line in calls_file.read_text().split("\n")[:-1]]


def _shell(name: str) -> str:
    skip_if_missing(name)
    return shutil.which(name) or name


async def _add_node_with_hostile_name(api: Served) -> None:
    api.world.running(job_spec("shop", web={"count": 1}))
    facts = api.world.state.nodes[api.cluster.node_id()].facts
    api.world.do(c.RegisterNode(msgspec.structs.replace(facts, name=HOSTILE_NAME)))


@pytest.mark.parametrize("name", ["bash", "zsh"])
async def test_completed_name_is_inserted_as_a_single_argument(name: str, tmp_path: Path) -> None:
    shell = _shell(name)
    async with served() as api:
        await _add_node_with_hostile_name(api)
        environment = _environment(api, tmp_path)
        options, begin = {
            "bash": (["--norc", "--noprofile", "-i"], "source <(cube completion bash)\n"),
            "zsh": (
                ["-f", "-i"],
                "autoload -Uz compinit; compinit -u -D; source <(cube completion zsh)\n",
            ),
        }[name]
        lines = {
            "cube logs sh\t\n": ["logs", "shop"],
            "cube scale sh\t5\n": ["scale", "shop/web=5"],
            "cube ps --node=n\t\n": ["ps", "--node=n2"],
            "cube node show it\t\n": ["node", "show", HOSTILE_NAME],
            "cube run to\t\n": ["run", "too.toml"],
        }
        (tmp_path / "too.toml").touch()
        keys = [begin, *lines]
        found = await asyncio.to_thread(
            _type_into_shell, [shell, *options], keys, tmp_path, environment
        )
        assert found == list(lines.values())
    assert not (tmp_path / "oops").exists()


async def test_fish_completes_names_with_descriptions(tmp_path: Path) -> None:
    shell = _shell("fish")
    async with served() as api:
        await _add_node_with_hostile_name(api)
        queries = "complete -C 'cube logs sh'; complete -C 'cube node show it'"
        script = f"cube completion fish | source; {queries}"
        done = await asyncio.to_thread(
            subprocess.run,
            [shell, "--no-config", "-c", script],
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            check=True,
            cwd=tmp_path,
            env=_environment(api, tmp_path),
        )
    first, second = done.stdout.splitlines()
    assert first == "shop\tservice, running"
    assert second.startswith(f"{HOSTILE_NAME}\t")
    assert done.stderr == ""
