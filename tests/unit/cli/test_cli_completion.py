"""Completion: what may follow, and that the real shells put it on the line as one harmless word."""

from __future__ import annotations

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

ROOT = Path(__file__).resolve().parents[3]
ODD = "it's;$(touch oops) `x`"  # no node of ours is called so: another program may answer there
WAIT_S = 60


def test_commands_and_options_need_no_cluster() -> None:
    for line, kind, some in (
        ("", "names", {"run", "ps", "node"}),
        ("node ", "names", {"drain", "ls"}),
        ("node dr", "names", {"drain"}),
        ("help node dr", "names", {"drain"}),
        ("ps --no", "names", {"--node", "--no-color"}),
        ("ps -o ", "names", {"json", "wide"}),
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


async def test_names_that_the_cluster_has(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(completion_candidates.PATIENCE, str(WAIT_S))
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


def test_an_unreachable_cluster_is_silent() -> None:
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
def test_a_line_is_split_as_bash_would(line: str, words: tuple[list[str], str, str]) -> None:
    assert split(line) == words


# The real shells


def _environment(api: Served, directory: Path) -> dict[str, str]:
    """`cube` completes, and writes its arguments down when it is run."""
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
        completion_candidates.PATIENCE: str(WAIT_S),
    }  # fmt: skip


def _pressed(
    shell: list[str], keys: Sequence[str], directory: Path, environment: dict[str, str]
) -> list[list[str]]:
    """What `cube` was given, for each of `keys` but the first. A shell reads one key after the other, so
    nothing is waited for in between."""
    ours, theirs = pty.openpty()
    running = subprocess.Popen(
        shell, stdin=theirs, stdout=theirs, stderr=theirs, cwd=directory, env=environment,
        start_new_session=True,
    )  # fmt: skip
    os.close(theirs)
    os.set_blocking(ours, False)
    shown, told = b"", directory / "given"
    told.touch()
    deadline = time.monotonic() + WAIT_S
    try:
        os.write(ours, "".join(keys).encode())
        while told.read_text().count("\n") < len(keys) - 1:
            assert time.monotonic() < deadline, shown.decode(errors="replace")
            time.sleep(0.02)
            with contextlib.suppress(BlockingIOError):
                shown += os.read(ours, 1 << 16)
    finally:
        running.kill()
        running.wait()
        os.close(ours)
    return [line.split("\x1f")[:-1] for line in told.read_text().split("\n")[:-1]]


def _shell(name: str) -> str:
    found = shutil.which(name)
    if found is None:
        pytest.skip(f"there is no {name}")
    return found


async def _with_an_odd_name(api: Served) -> None:
    api.world.running(job_spec("shop", web={"count": 1}))
    facts = api.world.state.nodes[api.cluster.node_id()].facts
    api.world.do(c.RegisterNode(msgspec.structs.replace(facts, name=ODD)))


@pytest.mark.parametrize("name", ["bash", "zsh"])
async def test_a_name_becomes_one_word_of_the_line(name: str, tmp_path: Path) -> None:
    shell = _shell(name)
    async with served() as api:
        await _with_an_odd_name(api)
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
            "cube node show it\t\n": ["node", "show", ODD],
            "cube run to\t\n": ["run", "too.toml"],
        }
        (tmp_path / "too.toml").touch()
        keys = [begin, *lines]
        found = await asyncio.to_thread(_pressed, [shell, *options], keys, tmp_path, environment)
        assert found == list(lines.values())
    assert not (tmp_path / "oops").exists()


async def test_fish_offers_names_with_what_they_are(tmp_path: Path) -> None:
    shell = _shell("fish")
    async with served() as api:
        await _with_an_odd_name(api)
        asked = "complete -C 'cube logs sh'; complete -C 'cube node show it'"
        script = f"cube completion fish | source; {asked}"
        done = await asyncio.to_thread(
            subprocess.run, [shell, "--no-config", "-c", script], capture_output=True, text=True,
            timeout=WAIT_S, check=True, cwd=tmp_path, env=_environment(api, tmp_path),
        )  # fmt: skip
    first, second = done.stdout.splitlines()
    assert first == "shop\tservice, running"
    assert second.startswith(f"{ODD}\t")
    assert done.stderr == ""
