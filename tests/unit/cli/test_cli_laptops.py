"""Tests of the command line on imitations of macOS and Windows."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import mac

ROOT = Path(__file__).parents[3]
# Most of cube.cli.install runs only on a node, after require_node_support().
LOAD_MODULES = """
import importlib, pkgutil
from tests.support.mac import imitate
imitate()
import cube.cli, cube.client, cube.compose, cube.jobfile, cube.onefile.executables
for package in cube.cli, cube.client, cube.compose, cube.jobfile:
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        if not module.name.startswith("cube.cli.install."):
            importlib.import_module(module.name)
import cube.cli.install.systemd, cube.cluster.adapters.backup_files
"""
ON_WINDOWS = """
import os, signal, sys
sys.modules.update(dict.fromkeys(["fcntl", "termios", "tty", "pwd", "grp"]))
del signal.SIGCHLD, signal.SIGHUP, signal.pthread_sigmask, os.geteuid, os.getuid, os.O_CLOEXEC
from cube.cli import main
main()
"""
WITHOUT_IMMUTABLES = (
    "import sys; sys.modules['immutables'] = None; import cube.cli; cube.cli.main()"
)


def run(*argv: str) -> tuple[int, str]:
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False)
    return done.returncode, done.stderr


def test_every_module_of_the_client_loads_on_a_mac() -> None:
    assert run(sys.executable, "-c", LOAD_MODULES) == (0, "")


@pytest.mark.parametrize(
    ("command", "options"),
    [
        ("agent", ""),
        ("agent install", ""),
        ("agent uninstall", ""),
        ("dev", ""),
        ("cluster recover", "--data-dir /nonexistent"),
        ("cluster restore", "saved --data-dir /nonexistent"),
        ("raft snapshot inspect --keys", "keys.json saved"),
    ],
)
def test_command_for_nodes_on_a_mac_says_that_it_needs_linux(command: str, options: str) -> None:
    code, errors = run(*mac.COMMAND, *command.split(), *options.split())
    assert (code, errors.splitlines()[0]) == (1, f"error: `cube {command}` needs Linux")


def test_agent_without_its_optional_library_says_how_to_install_it() -> None:
    code, errors = run(sys.executable, "-c", WITHOUT_IMMUTABLES, "dev")
    assert code == 1 and "try: pipx install --force '.[agent]'" in errors


@pytest.mark.parametrize("command", ["", "--help", "exec --help", "context show"])
def test_any_command_on_windows_says_to_use_wsl(command: str) -> None:
    code, errors = run(sys.executable, "-c", ON_WINDOWS, *command.split())
    assert code == 1 and "use WSL" in errors and "Traceback" not in errors
