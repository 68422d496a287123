"""Tests for `cube agent` as a system service, including status notifications and SIGHUP."""

import os
import pty
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.harness import ROOT, WAIT_S, TestCluster, wait_for
from tests.support.ports import free_ports

# Python code that makes an agent freeze its Raft thread on SIGUSR1.
FREEZING = """
import signal, time
def freeze(*_):
    from cube.raft.node import RaftNode
    RaftNode.turn = lambda self: time.sleep(1_000)
signal.signal(signal.SIGUSR1, freeze)
"""
WATCHDOG_S = 1.2
# Each launcher changes some inherited process state and then execs its arguments.
WITH_FULL_DISK = ("sh", "-c", 'exec "$@" > /dev/full 2>&1', "sh")
WITH_CLOSED_PIPE = (
    sys.executable,
    "-c",
    "import os, sys\n"
    "reader, writer = os.pipe()\n"
    "os.dup2(writer, 1), os.dup2(writer, 2)\n"
    "os.execv(sys.argv[1], sys.argv[1:])",
)
WITH_IGNORED_SIGNALS = ("env", "--ignore-signal")
WITH_BLOCKED_SIGNALS = ("env", "--block-signal")


def test_agent_notifies_service_manager_when_ready_or_reloading_and_sends_watchdog_heartbeats(
    cluster: TestCluster,
) -> None:
    (cluster.directory / "sitecustomize.py").write_text(FREEZING)
    config = cluster.directory / "cube.toml"
    config.write_text("[logs]\nfiles = 2\n")
    node = cluster.add("n1")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify_socket:
        notify_socket.bind(str(cluster.directory / "notify"))
        notify_socket.settimeout(WAIT_S)
        cluster.environment |= {
            "NOTIFY_SOCKET": notify_socket.getsockname(),
            "WATCHDOG_USEC": str(round(WATCHDOG_S * 1e6)),
            "PYTHONPATH": f"{cluster.directory}:{ROOT}",
        }

        def expect_messages(*messages: str) -> None:
            for message in messages:
                while notify_socket.recv(1_000).decode().split("\n")[0] != message:
                    pass

        cluster.start(node, arguments=["--config", str(config)])
        expect_messages("READY=1", "STATUS=node n1 is ready", "WATCHDOG=1")

        config.write_text('[logs]\nfiles = 3\nlevel = "debug"\n')
        os.kill(node.pid, signal.SIGHUP)
        expect_messages("RELOADING=1", "READY=1")
        log = node.log.read_text()
        assert "reloaded: applied logs.level" in log
        assert "reloaded: restart the agent to apply logs.files" in log
        config.write_text('[logs]\nlevel = "loud"\n')
        os.kill(node.pid, signal.SIGHUP)
        expect_messages("RELOADING=1", "READY=1")
        assert "not_reloaded why=logs.level" in node.log.read_text()

        os.kill(node.pid, signal.SIGUSR1)
        notify_socket.settimeout(
            2 * WATCHDOG_S
        )  # Wait twice the watchdog timeout, which equals six heartbeats.
        try:
            while True:
                notify_socket.recv(1_000)
        except TimeoutError:
            pass
        assert node.get("/v1/livez") is not None, "only the log's thread stands still"


def test_agent_in_terminal_prints_join_token_and_exits_with_code_0_on_hangup(
    tmp_path: Path,
) -> None:
    http, raft, gossip = map(str, free_ports(3))
    controller_fd, terminal_fd = pty.openpty()
    command = [
        sys.executable, "-m", "cube", "agent", "--data-dir", str(tmp_path / "n1"),
        "--http", http, "--raft", raft, "--gossip", gossip,
    ]  # fmt: skip
    environment = {**os.environ, "CUBE_DRIVERS_DOCKER_ENABLED": "off"}
    with subprocess.Popen(
        command,
        cwd=ROOT,
        stdin=terminal_fd,
        stdout=terminal_fd,
        stderr=terminal_fd,
        start_new_session=True,
        env=environment,
    ) as agent:
        os.close(terminal_fd)
        shown = b""

        def is_shown() -> bool:
            nonlocal shown
            shown += os.read(controller_fd, 10_000)
            return b"CUBE_JOIN_TOKEN=CUBE-1-" in shown

        wait_for("it prints the line for the next node", is_shown)
        os.close(controller_fd)
        # Send SIGHUP, as the kernel and the shell do when a terminal hangs up.
        os.kill(agent.pid, signal.SIGHUP)
        assert agent.wait(WAIT_S) == 0


@pytest.mark.parametrize("launcher", [WITH_FULL_DISK, WITH_CLOSED_PIPE], ids=["full", "pipe"])
def test_agent_runs_jobs_and_stops_cleanly_when_it_cannot_write_its_output(
    cluster: TestCluster, launcher: tuple[str, ...]
) -> None:
    cluster.through = launcher
    cluster.form(1)
    cluster.run("--name", "idle", "--", "sleep", "1000")
    assert cluster.nodes[0].terminate() == 0


@pytest.mark.parametrize(
    "launcher", [WITH_IGNORED_SIGNALS, WITH_BLOCKED_SIGNALS], ids=["ignored", "blocked"]
)
def test_tasks_do_not_inherit_the_signal_state_of_their_agent(
    cluster: TestCluster, launcher: tuple[str, ...]
) -> None:
    cluster.through = launcher
    cluster.form(1)
    cluster.run("--name", "idle", "--", "sleep", "1000")
    [task] = cluster.tasks("idle")
    assert unavailable_signals(Path(f"/proc/{task['handle']}/status").read_text()) == set()
    status = cluster.cube("exec", "idle", "--", "cat", "/proc/self/status").stdout
    assert unavailable_signals(status) == set()
    cluster.cube("exec", "idle", "--", "sh", "-c", "exit 42", code=42)
    assert cluster.nodes[0].terminate() == 0


def unavailable_signals(status: str) -> set[int]:
    """Return the signals that are ignored or blocked according to /proc/PID/status; see proc(5)."""
    fields = dict(line.split(":", 1) for line in status.splitlines())
    mask = int(fields["SigIgn"], 16) | int(fields["SigBlk"], 16)
    return {number for number in signal.valid_signals() if mask >> (number - 1) & 1}
