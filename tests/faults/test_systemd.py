"""Tests for `cube agent install` on hosts with a real systemd."""

import json

import pytest

from tests.support.hosts.systemd_host import CUBE, SystemdHost, systemd_hosts, until

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.needs("systemctl", "ip", "nft", "sysctl"),
]
WAIT_S = 60.0
JOB = """
name = "shop"
type = "service"
[groups.web]
driver = "process"
command = ["sleep", "1000000"]
"""


def pids(host: SystemdHost) -> tuple[int, int]:
    """Return the pids of the agent and the task."""
    agent = int(host.run("systemctl", "show", "cube", "--property=MainPID", "--value").stdout)
    tasks = host.run("pgrep", "--full", "^sleep 1000000").stdout.split()
    assert len(tasks) == 1
    return agent, int(tasks[0])


def is_ready(host: SystemdHost) -> bool:
    output = host.run("systemctl", "show", "cube", "--property=StatusText", "--value").stdout
    return output == "node h1 is ready\n"


def test_tasks_keep_running_when_agent_under_systemd_restarts_or_hangs_or_crashes_or_is_uninstalled() -> (
    None
):
    with systemd_hosts(2) as [host, other]:
        output = host.cube("agent", "install", "--bind", "10.99.0.9", code=2)
        assert "10.99.0.9" in output
        host.run("chown", "nobody", CUBE)
        for user in ("root", "cube"):  # even with --user, the systemd unit runs `cube` once as root
            output = host.cube("agent", "install", "--user", user, code=1)
            assert f"a non-root user can modify {CUBE}" in output
        host.run("chown", "root", CUBE)
        host.run("sh", "-c", "mkdir -p /srv/ann/cube && chown nobody /srv/ann")
        for user, path in (("root", "/srv/ann"), ("cube", "/srv/ann"), ("cube", "/srv/ann/cube")):
            output = host.cube("agent", "install", "--user", user, "--data-dir", path, code=1)
            assert "a non-root user can modify /srv/ann" in output
        assert host.run("ls", "/etc/cube", code=2).stdout == "", "nothing was written"
        host.run("mkdir", "/etc/cube")
        config = '[drivers.docker]\nenabled = "false"\n[drivers.process]\nenabled = "true"\n'
        host.run("tee", "/etc/cube/cube.toml", text=config)
        output = host.cube("agent", "install", "--advertise", "10.99.0.1")
        assert "node h1 is ready" in output
        assert host.run("systemd-analyze", "verify", "cube.service").stderr == ""
        host.run("tee", "/etc/cube/shop.toml", text=JOB)
        host.cube("run", "--detach", "/etc/cube/shop.toml")
        until(
            lambda: host.run("pgrep", "--full", "^sleep 1000000", code=None).returncode == 0, WAIT_S
        )
        agent, task = pids(host)
        assert "nothing changed; node h1 is ready" in host.cube("agent", "install")
        assert pids(host) == (agent, task)

        # The watchdog must kill a frozen agent. The test shortens the default timeout.
        host.run("mkdir", "/etc/systemd/system/cube.service.d")
        shorter = "[Service]\nWatchdogSec=3\nTimeoutStopSec=1\n"
        host.run("tee", "/etc/systemd/system/cube.service.d/test.conf", text=shorter)
        host.run("systemctl", "daemon-reload")
        host.run("systemctl", "restart", "cube")
        until(lambda: is_ready(host), WAIT_S)
        frozen, task_pid = pids(host)
        assert (frozen != agent, task_pid) == (True, task)
        host.run("kill", "-STOP", str(frozen))
        until(lambda: pids(host)[0] not in (0, frozen) and is_ready(host), WAIT_S)
        assert pids(host)[1] == task
        host.run("kill", "-KILL", str(pids(host)[0]))
        until(lambda: pids(host)[0] != 0 and is_ready(host), WAIT_S)
        assert pids(host)[1] == task

        host.power_off()
        host.boot()
        until(lambda: is_ready(host), WAIT_S)
        until(
            lambda: host.run("pgrep", "--full", "^sleep 1000000", code=None).returncode == 0, WAIT_S
        )
        _, task = pids(host)

        # After the host's address changes, the agent fails to start until it is configured with the
        # new address.
        moves = "ip addr del 10.99.0.1/24 dev eth0; ip addr add 10.99.0.5/24 dev eth0"
        host.run("sh", "-c", f"{moves}; systemctl restart cube", code=1)
        output = host.cube("agent", "install", "--advertise", "10.99.0.5")
        assert "node h1 is ready" in output

        # A second host joins the cluster and must not keep the join token afterwards.
        assert "requires a join token" in other.cube(
            "agent", "install", "--join", "10.99.0.5", code=2
        )
        token = json.loads(host.cube("cluster", "join-token", "-o", "json"))["token"]
        joined = other.cube("agent", "install", "--join", "10.99.0.5", CUBE_JOIN_TOKEN=token)
        assert "node h2 is ready" in joined
        places = "/proc/[0-9]*/cmdline /proc/[0-9]*/environ /etc/cube/*"
        secret = token.rpartition("-")[2]
        found = other.run("sh", "-c", f"grep -alFf - {places}", text=f"{secret}\n", code=None)
        assert found.stdout == ""

        output = host.cube("agent", "uninstall")
        assert "/var/lib/cube" in output
        assert host.run("pgrep", "--full", "^sleep 1000000").stdout.split() == [str(task)]
        assert host.run("systemctl", "is-enabled", "cube", code=None).returncode != 0
        output = host.cube("agent", "uninstall", "--stop-tasks", "--yes")
        assert "stopped 1 task" in output
        assert "docker image ls" in output
        assert "(the program)" in output
        assert host.run("pgrep", "--full", "^sleep 1000000", code=1).stdout == ""
