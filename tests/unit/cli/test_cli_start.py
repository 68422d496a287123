"""Tests for the CLI's import overhead and for errors raised before it contacts an agent."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from cube.cli import root
from tests.support.command_line import Done, cube_alone

ROOT = Path(__file__).resolve().parents[3]
HEAVY = {
    "aiohttp",
    "asyncio",
    "docker",
    "psutil",
    "pysyncobj",
    "numpy",
    "cryptography",
    "re2",
    "rich",
    "cube.client.ssh",
}
MODULES = """
import sys, json
from cube.cli.root import run
for line in sys.argv[1:]:
    code = run(line.split())
    print(json.dumps([line, code, sorted(sys.modules)]), file=sys.stderr)
"""


def run(*arguments: str) -> Done:
    return cube_alone(*arguments, CUBE_ADDR="127.0.0.1:1")


def modules(*lines: str) -> list[tuple[str, int, set[str]]]:
    """Run the commands in one process.

    For each command, return the command, its exit code and the modules imported so far.
    """
    done = subprocess.run(
        [sys.executable, "-c", MODULES, *lines],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
        cwd=ROOT,
        env={**os.environ, "CUBE_ADDR": "127.0.0.1:1", "PYTHONPATH": str(ROOT)},
    )
    records = [json.loads(line) for line in done.stderr.splitlines() if line.startswith("[")]
    assert len(records) == len(lines)
    return [(line, code, set(names)) for line, code, names in records]


def test_client_commands_import_no_heavy_modules(tmp_path: Path) -> None:
    (file := tmp_path / "hello.toml").write_text("name = 'hello'")
    for line, code, names in modules(
        "ps",
        "status",
        "node ls",
        "why x",
        "logs x",
        "exec x -- ls",
        "stop x",
        "top",
        "raft members",
        "raft transfer",
        "raft snapshot save no-such-file",
        f"run {file}",
        "--help",
    ):
        assert code == (0 if line == "--help" else 7), line
        assert HEAVY & names == set(), line


@pytest.mark.parametrize("line", ["ps", "node ls", "logs x", "cluster settings", "token ls"])
def test_listing_commands_do_not_import_the_replicated_state(line: str) -> None:
    """The types of the state and the log add a quarter to the time that such a command takes."""
    [(_, code, names)] = modules(line)
    assert code == 7
    assert {"cube.model.cluster", "cube.model.commands"} & names == set()


def test_version_command_does_not_import_the_http_client() -> None:
    [(_, code, names)] = modules("version")
    assert code == 0
    assert {"http", "ssl", "msgspec", "email"} & names == set()


def test_agent_imports_docker_sdk_lazily() -> None:
    """Importing the Docker SDK takes a fifth of the time an agent needs to resume its tasks."""
    script = "import cube.agent.run, sys; print({'docker', 'requests'} & set(sys.modules))"
    done = subprocess.run(
        [sys.executable, "-c", script],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    assert done.stdout.strip() == "set()"


def test_every_registered_command_exists_and_has_help_text() -> None:
    tree = root.make_root()
    for name in root.COMMANDS:
        command = tree.get_command(None, name)  # type: ignore[arg-type]
        assert command is not None
        assert command.name == name
        assert command.help


@pytest.mark.parametrize(
    ("arguments", "code", "expected"),
    [
        (["stauts"], 2, "try: cube status"),
        (["node", "lss"], 2, "try: cube node ls"),
        (["ps", "--jsn"], 2, "--jsn"),
        (["ps", "-o", "yaml"], 2, "yaml"),
        (["ps", "--timeout", "soon"], 2, "--timeout"),
        (["--addr", "ftp://x", "ps"], 2, "--addr"),
        (["run"], 2, "nothing to run"),
        (["run", "no-such-file.toml"], 4, "no such file"),
        (["run", "a.toml", "b.toml"], 2, "expected one file"),
        (["run", "--image", "Bad Image"], 2, "image"),
        (["run", "--memory", "lots", "--", "sleep", "1"], 2, "not a size"),
        (["run", "a.toml", "--memory", "1GiB"], 2, "cannot be combined with a file"),
        (["scale", "shop=x"], 2, "JOB/GROUP=N"),
        (["scale", "shop", "=", "x"], 2, "got 'shop=x'"),
        (["stop"], 2, "missing JOB or TASK\n  try: cube stop JOB|TASK\n       cube job ls"),
        (["node", "drain"], 2, "try: cube node drain NODE\n       cube node ls"),
        (["node", "cordon", "a", "b"], 2, "unexpected argument: b\n  try: cube node cordon NODE"),
        (["plan", "drain"], 2, "cube plan drain NODE"),
        (["cluster", "settings", "polcy=spread"], 2, "try: policy=epvm\n"),
        (["cluster", "settings", "policy"], 2, "expected policy=VALUE"),
        (["-v"], 2, "try: cube version"),
        (["debug", "bundle"], 7, "cannot reach"),
        (["cp", "a", "b"], 2, "expected TASK:PATH"),
        (["cp", "no-such-file", "shop.web.0:/"], 4, "no such local file: no-such-file"),
        (["exec", "shop", "ls", "-l"], 7, "cannot reach"),
        (["exec", "shop"], 2, "nothing to run: specify a command"),
        (["rollback", "shop", "latest"], 2, "is not a version"),
        (["manager"], 2, "cube agent"),
        (["agent", "restart"], 2, "try: systemctl restart cube"),
        (["agent", "logs"], 2, "try: journalctl -u cube"),
        (["agent", "--join", "127.0.0.1:1", "--token", "CUBE-1-x"], 2, "damaged"),
        (["agent", "--insecure", "--http", "0"], 2, "http"),
        (["agent", "--insecure", "--bind", "0.0.0.0"], 2, "loopback"),
        (["agent", "--insecure", "--config", "no-such-file"], 2, "no-such-file"),
        (["ps"], 7, "cannot reach a Cube agent"),
        (["job", "validate", "cube/examples/hello.toml"], 0, "is valid"),
        (["version"], 0, ""),
    ],
)
def test_invalid_command_line_prints_an_error_and_exits_with_the_appropriate_code(
    arguments: list[str], code: int, expected: str
) -> None:
    done = run(*arguments)
    assert done.code == code, done.err
    assert expected.lower() in done.err.lower()
    assert "Traceback" not in done.err
    if code:
        assert done.err.startswith("error: ")
        assert done.out == ""


def test_invalid_job_file_reports_all_errors_at_once(tmp_path: Path) -> None:
    file = tmp_path / "bad.toml"
    file.write_text(
        'name = "../x"\ntype = "servce"\n[groups.web]\ndriver = "process"\ncomand = ["x"]\n'
        "[groups.web.ports.http]\nhst = 3\n"
    )
    done = run("job", "validate", str(file))
    assert done.code == 2
    for part in (
        "../x",
        "`service`",
        "groups.web.comand",
        "`command`",
        "groups.web.ports.http.hst",
        "`host`",
    ):
        assert part in done.err
