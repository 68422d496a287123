"""Tests for scripts/test: test selection, exit status and cleanup."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from cube.network.adapters.linux import tools
from tests.e2e.harness import ROOT, WAIT_S, wait_for
from tests.support import programs
from tests.support.environment import isolated
from tests.support.ports import SERVER_PORTS, worker_share
from tests.support.runner import parse, pytest_arguments
from tests.support.suites import ALL, CAMPAIGNS, CI, FEATURES, QUICK

LEAVES_A_DAEMON = """
import os, subprocess, tempfile, time
from pathlib import Path

def test_daemon():
    command = "setsid sleep 1000 >/dev/null 2>&1 & echo $!"
    pid = subprocess.check_output(["sh", "-c", command], env={}, text=True).strip()
    Path(__file__).with_name("new").write_text(f"{pid} {tempfile.mkdtemp()}")
    os.rename(Path(__file__).with_name("new"), Path(__file__).with_name("left"))
    time.sleep(1000)
"""
FAILS_ONLY_ONCE = """
from pathlib import Path

def test_flaky():
    with Path(__file__).with_name("runs").open("a") as runs:
        assert runs.tell() > 0 or not runs.write("x")
"""


def start(
    directory: Path, source: str, *options: str, launcher: tuple[str, ...] = ()
) -> subprocess.Popen[str]:
    """Start the test runner on a file that contains `source`, using the project's conftest.py."""
    path = directory / "test_sample.py"
    path.write_text(source)
    project = ["-c", "pyproject.toml", "-p", "tests.conftest", "-p", "no:cacheprovider"]
    return subprocess.Popen(
        [*launcher, sys.executable, "-m", "tests.support.runner", *project, *options, str(path)],
        cwd=ROOT,
        env={name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def finish(runner: subprocess.Popen[str]) -> tuple[int, list[str]]:
    output, _ = runner.communicate(timeout=2 * WAIT_S)
    return runner.returncode, output.splitlines()


def test_failed_test_fails_the_run_without_a_retry(tmp_path: Path) -> None:
    code, lines = finish(start(tmp_path, FAILS_ONLY_ONCE))
    assert code == 1
    assert lines[-1].startswith("1 failed in ")


@pytest.mark.parametrize("workers", ["-n0", "-n1"])
def test_early_failure_is_printed_once_before_the_summary(tmp_path: Path, workers: str) -> None:
    source = "def test_a(): raise ValueError('broken')"
    _, lines = finish(start(tmp_path, source, "--early-failures", workers))
    before_summary = "\n".join(lines).partition("= FAILURES =")[0]
    assert before_summary.count("test_a failed:") == 1
    assert "ValueError: broken" in before_summary


@pytest.mark.parametrize(
    ("options", "code", "summary"),
    [((), 0, "1 passed, 1 skipped in "), (("--no-skips",), 1, "1 failed, 1 passed in ")],
)
def test_skipped_test_is_counted_and_fails_the_run_only_if_skips_are_forbidden(
    tmp_path: Path, options: tuple[str, ...], code: int, summary: str
) -> None:
    source = "import pytest\ndef test_a(): pass\ndef test_b(): pytest.skip('needs a unicorn')\n"
    found, lines = finish(start(tmp_path, source, *options))
    assert (found, lines[-1][: len(summary)]) == (code, summary)
    assert any("needs a unicorn" in line for line in lines)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGQUIT], ids=lambda one: one.name)
def test_interrupted_test_run_leaves_no_processes_or_files_behind(
    tmp_path: Path, number: signal.Signals
) -> None:
    runner = start(tmp_path, LEAVES_A_DAEMON, launcher=("env", "--ignore-signal=INT,QUIT"))
    try:
        wait_for("the sample test has started its daemon", (tmp_path / "left").exists)
    finally:
        runner.send_signal(number)
        code, lines = finish(runner)
    pid, directory = (tmp_path / "left").read_text().split()
    assert code == 130, lines
    assert not psutil.pid_exists(int(pid))
    assert not Path(directory).parent.exists()


def test_developer_environment_variables_do_not_reach_tests() -> None:
    names = (
        "PYTHONUNBUFFERED",
        "CI",
        "CUBE_ADDR",
        "COMPOSE_PROJECT_NAME",
        "NO_COLOR",
        "http_proxy",
    )
    assert isolated(dict.fromkeys(names, "1")) == isolated({})
    assert not set(names) & set(os.environ)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("", ["--numprocesses=3", *QUICK.paths]),
        ("-x -k cube", ["--numprocesses=3", "-x", "-k", "cube", *QUICK.paths]),
        ("--log-file /tmp/log", ["--numprocesses=3", "--log-file", "/tmp/log", *QUICK.paths]),
        ("--ignore tests/unit", ["--numprocesses=3", "--ignore", "tests/unit", *QUICK.paths]),
        ("--all", ["--numprocesses=3", *ALL.paths]),
        ("tests/unit -x", ["--numprocesses=3", "tests/unit", "-x"]),
        ("tests/unit/test_a.py::test_b[c/d]", ["tests/unit/test_a.py::test_b[c/d]"]),
    ],
)
def test_runner_translates_its_arguments_into_pytest_arguments(
    given: str, expected: list[str]
) -> None:
    assert pytest_arguments(*parse(given.split()), cores=2) == expected


def test_suite_paths_exist_and_the_full_suite_covers_every_test_file() -> None:
    for suite in (QUICK, ALL, *CI.values(), *CAMPAIGNS.values()):
        assert [path for path in suite.paths if not (ROOT / path.partition("::")[0]).exists()] == []
    for path in (ROOT / "tests").rglob("test_*.py"):
        name = str(path.relative_to(ROOT))
        assert name.startswith(ALL.paths), path
        assert name.startswith(QUICK.paths + CI["slow"].paths + CI["full"].paths), path


def test_suites_name_only_existing_tests() -> None:
    tests = (*QUICK.paths, *CI["slow"].paths, *FEATURES.values())
    for path, _, name in (test.partition("::") for test in tests):
        assert not name or f"def {name}(" in (ROOT / path).read_text()


def test_no_feature_relies_on_a_test_that_the_full_run_leaves_out() -> None:
    for path, _, name in (test.partition("::") for test in FEATURES.values()):
        # Two blank lines separate the tests from each other, and from the module's marks.
        blocks = (ROOT / path).read_text().split("\n\n\n")
        relevant = [block for block in blocks if f"def {name}" in block or "pytestmark" in block]
        assert "mark.variation" not in "".join(relevant), (path, name)


@pytest.mark.parametrize(
    "call",
    [
        lambda: subprocess.call(["nft", "-v"]),
        lambda: subprocess.call(["/usr/sbin/nft", "-v"]),
        lambda: shutil.which("nft") and subprocess.call(["env", "nft", "-v"]),
        lambda: os.system("nft -v"),
        lambda: tools.attempt("nft", "-v"),
    ],
    ids=["by name", "by path", "if installed", "through a shell", "through Cube"],
)
def test_unit_test_fails_if_it_runs_a_system_tool(
    tool_trap: programs.ToolTrap, call: Callable[[], object]
) -> None:
    with (
        pytest.raises(pytest.fail.Exception, match="a unit test ran nft"),
        tool_trap.armed(),
        contextlib.suppress(BaseException),
    ):
        call()


def test_other_test_skips_with_the_name_of_the_missing_package(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(programs, "find_program", lambda _: None)
    with (
        programs.checking_programs(programs.skip_if_missing),
        pytest.raises(pytest.skip.Exception, match="install nftables"),
    ):
        subprocess.run(["nft", "--version"], check=False)


def test_xdist_workers_get_disjoint_port_ranges(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_XDIST_WORKER_COUNT", "3")
    ports: list[int] = []
    for worker in ("gw0", "gw1", "gw2"):
        monkeypatch.setenv("PYTEST_XDIST_WORKER", worker)
        ports += worker_share(SERVER_PORTS)
    assert len(set(ports)) == len(ports) > 0.99 * len(SERVER_PORTS)
