"""The steps of the campaign. Each one checks Cube against the kernel, systemd, wg or curl.

h1 and h2 run only containers, so their services are confined. h3 also runs processes. A step
returns a line that describes what it saw, and can be repeated.
"""

import contextlib
import itertools
import json
import re
import secrets
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from string import Template
from typing import Any

from tests.real_hosts import project
from tests.real_hosts.disk import ROUTER
from tests.real_hosts.lab import WAIT, CommandFailed, Host, Lab, eventually
from tests.support.hosts.debian_server import SUDO_USER

HERE = Path(__file__).parent
PROGRAM = "/usr/local/bin/cube"
IMAGE = "lab/busybox:1"
WEB_PORT, DB_PORT, PROCESS_PORT = 8000, 8080, 8090  # published in shop.toml
LARGE_BYTES = 1_000_000
MIB = 1 << 20
CAP_SYS_MODULE = 16

MAKE_IMAGE = (
    "cd $(mktemp -d); mkdir bin; cp /usr/bin/busybox bin; "
    "chroot . /bin/busybox --install -s /bin; "
    f"tar c . | docker import - {IMAGE}"
)
START_FIREWALLD = "systemctl is-active firewalld || systemctl enable --now firewalld"
# firewalld finishes saving even if the command has timed out, so look at its files.
IS_FIREWALLD_OPEN = (
    "grep -qs 7703 /etc/firewalld/zones/public.xml && "
    "grep -qsF cube+ /etc/firewalld/zones/trusted.xml"
)
# the ports in the README, and the command in docs/reference/network.md
OPEN_FIREWALLD = (
    "firewall-cmd --add-port=7700-7702/tcp --add-port=7702-7703/udp; "
    "firewall-cmd --zone=trusted --add-interface=cube+ && firewall-cmd --runtime-to-permanent"
)


def install(lab: Lab) -> str:
    """Make the empty hosts a cluster with `cube host add`, and run the job `shop`."""
    first, second, last = lab.hosts
    destinations = (
        f"root@{first.address}",
        f"root@{second.address}",
        f"{SUDO_USER}@{last.address}",
    )
    last.run(
        "mkdir -p /etc/cube; test -e /etc/cube/cube.toml || cat > /etc/cube/cube.toml",
        b'[drivers.process]\nenabled = "on"\n',
    )
    if not second.run(f"if {IS_FIREWALLD_OPEN}; then echo open; fi"):
        _follow_advice_on_firewalld(lab, second, destinations)
    if not lab.has_kvm:
        lab.lend_unpacked_program()
    lab.cube_host("add", *destinations)
    lab.cube_host("upgrade")  # for hosts that were kept
    eventually(partial(_check_cluster, lab))
    if IMAGE.partition(":")[0] not in lab.cube("image", "ls"):
        first.run(f"{MAKE_IMAGE}; cube image push {IMAGE}")
    lab.cube("run", HERE / "shop.toml", "--yes", *WAIT)
    versions = ". /etc/os-release; echo $PRETTY_NAME; uname -r; systemctl --version | sed -n 1p"
    return ", ".join(first.run(f"{versions}; dockerd --version; cube version").splitlines())


def _follow_advice_on_firewalld(lab: Lab, host: Host, destinations: Sequence[str]) -> None:
    """Turn firewalld on, check that `cube host add` refuses, and run the commands that it names."""
    _keep_trying(START_FIREWALLD, host)
    try:
        lab.cube_host("add", *destinations)
    except CommandFailed as error:
        refusal = str(error)
    else:
        raise AssertionError("cube host add did not notice firewalld")
    closed = f"{host.address} is not reachable on TCP 7700, 7701, 7702 and UDP 7702, 7703"
    assert closed in refusal, refusal
    lab.on_all(lambda one: one.run(f"test ! -e {PROGRAM}; test ! -e /usr/sbin/dockerd"))
    commands = re.findall(f"on root@{host.address}: (firewall-cmd .*)", refusal)
    _keep_trying(f"{IS_FIREWALLD_OPEN} || {{ {'; '.join(commands)}; }}", host)


def _keep_trying(script: str, host: Host) -> None:
    eventually(lambda: host.run(script))  # under emulation, D-Bus may time out


def _check_cluster(lab: Lab) -> None:
    nodes = {node["name"]: node for node in lab.items("node", "ls")}
    assert sorted(nodes) == [host.name for host in lab.hosts], nodes
    assert {node["status"] for node in nodes.values()} == {"ready"}, nodes
    assert sorted(node["role"] for node in nodes.values()) == ["leader", "voter", "voter"], nodes
    assert {(node["mesh"] or {}).get("kind") for node in nodes.values()} == {"kernel"}, nodes


def confinement(lab: Lab) -> str:
    """Check the sandbox of the agent, and that restarting the service leaves containers running."""
    for host in lab.hosts:
        pid = host.run("systemctl show --value -p MainPID cube")
        status = dict(re.findall(r"(\w+):\s+(.*)", host.run(f"cat /proc/{pid}/status")))
        usr = host.run(f"findmnt --task {pid} --target /usr -no VFS-OPTIONS")
        found = {
            "no new privileges": status["NoNewPrivs"] == "1",
            "system call filter": status["Seccomp"] == "2",
            "cannot load modules": not int(status["CapBnd"], 16) >> CAP_SYS_MODULE & 1,
            "read-only /usr": usr.startswith("ro"),
        }
        assert set(found.values()) == {host.name != "h3"}, (host.name, found)
    host = lab.hosts[1]
    started = "docker inspect -f '{{.Id}} {{.State.StartedAt}}' $(docker ps -qf name=shop | sort)"
    before = host.run(started)
    host.run("systemctl restart cube")
    eventually(partial(_check_all, lab))
    assert host.run(started) == before
    return host.run("systemd-analyze security cube | grep -o 'exposure level.*[A-Z]'")


def network(lab: Lab) -> str:
    """Check that containers reach each other through the kernel's WireGuard, in all directions."""
    eventually(partial(_check_all, lab))
    keys, tunnels = {}, {}
    for host in lab.hosts:
        [link] = filter(None, json.loads(host.run("ip -json link show type wireguard")))
        tunnels[host] = link["ifname"]
        keys[host] = host.run(f"wg show {tunnels[host]} public-key")

    def transferred(host: Host, peer: Host) -> list[int]:
        line = host.run(f"wg show {tunnels[host]} transfer | grep -F {keys[peer]}")
        return [int(count) for count in line.split()[1:]]  # received, sent

    webs = _running(lab, "web")
    for client, server in itertools.permutations(lab.hosts, 2):
        received, sent = transferred(client, server)[0], transferred(server, client)[1]
        url = f"http://{webs[server.name]['ip']}/large"
        size = client.run(f"docker exec {webs[client.name]['handle']} wget -qO- {url} | wc -c")
        assert int(size) == LARGE_BYTES, size
        assert transferred(client, server)[0] - received > LARGE_BYTES
        assert transferred(server, client)[1] - sent > LARGE_BYTES
    # When it starts, systemd-networkd deletes routes and rules that it has not configured.
    lab.on_all(lambda host: host.run("systemctl restart systemd-networkd"))
    eventually(partial(_check_all, lab))
    return "wg counted a megabyte at both ends, in 6 directions; names and published ports work"


def limits(lab: Lab) -> str:
    """Check that the kernel enforces the limits of containers and processes."""
    return "; ".join(
        (
            _check_limits(lab, lab.hosts[1], "containers", f'image = "{IMAGE}"', "cube.slice"),
            _check_limits(lab, lab.hosts[2], "processes", 'driver = "process"', "cube"),
        )
    )


def _check_limits(lab: Lab, host: Host, kind: str, driver: str, parent: str) -> str:
    name = f"{kind}-{secrets.token_hex(2)}"
    job = Template((HERE / "limits.toml").read_text())
    text = job.substitute(name=name, driver=driver, host=host.name)
    lab.cube("run", "--detach", "--format=toml", "-", data=text.encode())

    def enforced() -> None:
        path = host.run("cut -d: -f3 /proc/$(pgrep -oxf 'sleep 86400' || echo none)/cgroup")
        assert path.startswith(f"/{parent}/"), path
        wanted = {
            "memory.max": str(32 * MIB),
            "memory.swap.max": "0",
            "memory.low": str(16 * MIB),
            "memory.events": "oom_kill 1",
            "cpu.max": "25000 100000",
            "cpu.stat": r"nr_throttled [1-9]\d*",
            "pids.max": "20",
            "pids.events": r"max [1-9]\d*",
        }
        found = host.run(f"cd /sys/fs/cgroup{path}; grep . {' '.join(wanted)}")
        for file, pattern in wanted.items():
            assert re.search(f"^{file}:{pattern}$", found, re.MULTILINE), (file, found)
        # `greedy` reserves 0.2 cores and 16 MiB, and the tasks of other jobs 0.1 cores and 64 MiB.
        running = [task for task in lab.items("ps") if task["state"] == "running"]
        tasks = [task for task in running if task["node_name"] == host.name and task["job"] != name]
        others = sum((task["driver"] == "process") == (kind == "processes") for task in tasks)
        totals = host.run(f"cd /sys/fs/cgroup/{parent}; cat cpu.weight memory.low").split()
        assert totals == [str(20 + 10 * others), str((16 + 64 * others) * MIB)], totals

    def reported() -> None:
        tasks = {task["group"]: task for task in lab.items("ps", name, "--all")}
        greedy, killed = tasks["greedy"], tasks["killed"]
        assert (greedy["state"], greedy["restarts"], greedy["oom_kills"]) == ("running", 0, 1), (
            greedy
        )
        assert (killed["oom_killed"], killed["exit_code"]) == (True, 137), killed

    try:
        eventually(enforced)
        eventually(reported)
    finally:
        lab.cube("rm", name, "--yes", *WAIT)
    assert not host.run("pgrep -xf 'sleep 86400' || true")
    return f"{kind} were throttled, refused a fork and killed, and Cube reported the kills"


def firewalld(lab: Lab) -> str:
    """Turn firewalld on everywhere, and leave it on for the later steps."""
    lab.on_all(partial(_keep_trying, START_FIREWALLD))
    lab.on_all(partial(_keep_trying, f"{IS_FIREWALLD_OPEN} || {{ {OPEN_FIREWALLD}; }}"))
    eventually(partial(_check_all, lab))
    # `firewall-cmd --reload` times out, and `systemctl reload` does not wait. The reload is over
    # when a port that was not saved is gone.
    rules = "nft list table inet firewalld"
    lab.on_all(
        partial(_keep_trying, f"firewall-cmd --add-port=9998/tcp; {rules} | grep 'dport 9998'")
    )
    lab.on_all(lambda host: host.run("systemctl reload firewalld"))
    is_reloaded = f"test $({rules} | grep -c 'dport 9998') = 0 && firewall-cmd --state"
    lab.on_all(partial(_keep_trying, f"{rules} | grep 7703 && {is_reloaded}"))
    eventually(partial(_check_all, lab))
    for host in lab.hosts:
        _check_firewalld_blocks(lab, host)
    return f"firewalld {lab.hosts[0].run('firewall-cmd --version')} was started and reloaded"


def _check_firewalld_blocks(lab: Lab, host: Host) -> None:
    host.run("busybox httpd -p 9999 -h /etc || true; curl -fsS http://127.0.0.1:9999/hosts")
    try:
        _get(lab, host, 9999, "hosts")
    except CommandFailed:
        return
    raise AssertionError(f"firewalld on {host.name} does not block other ports")


def move(lab: Lab) -> str:
    """Move the volume between the confined hosts, and compare its files, owners and modes."""
    source, container = _database(lab)
    target = lab.hosts[1] if source is lab.hosts[0] else lab.hosts[0]
    fill = (
        "cd /data; head -c 8000000 /dev/urandom > random; mkdir -p private; chmod 2750 private; "
        "echo x > private/file; chown -R 70:71 private; chmod 4755 private/file; ln -sf random link"
    )
    source.run(f"docker exec {container} sh -ec '{fill}'")
    note = _write_note(lab)
    before = _list_volume(source, container)
    lab.cube("volume", "move", "shop-db", target.name, *WAIT)
    eventually(partial(_check_all, lab, note))
    host, moved = _database(lab)
    assert host is target
    assert _list_volume(target, moved) == before
    assert container not in source.run("docker ps -q --no-trunc")
    return f"8 MB moved from {source.name} to {target.name}"


def _list_volume(host: Host, container: str) -> str:
    source = '{{range .Mounts}}{{if eq .Destination "/data"}}{{.Source}}{{end}}{{end}}'
    return host.run(
        f"cd \"$(docker inspect -f '{source}' {container})\"; test -e random; "
        "find . -printf '%p %y %m %U:%G %l\\n' | sort; find . -type f | sort | xargs sha256sum"
    )


def reboot(lab: Lab) -> str:
    """Reboot the host of the volume with `cube host reboot`."""
    host, _ = _database(lab)
    with _rebooted(lab, [host]):
        output = lab.cube_host("reboot", host.name)
    assert "down while its volumes move: shop.db.0" in output, output
    assert not [node for node in lab.items("node", "ls") if node["draining"]]
    return f"{host.name} came back, and its volume is on {_database(lab)[0].name}"


def power_cut(lab: Lab) -> str:
    """Cut the power of all hosts at once."""
    with _rebooted(lab, lab.hosts):
        for host in lab.hosts:
            host.unplug()
    return "all hosts came back with their tasks and data"


@contextlib.contextmanager
def _rebooted(lab: Lab, hosts: list[Host]) -> Iterator[None]:
    """Check that the block turns off or reboots `hosts` and no others, and that all recovers."""
    note, boot_id = _write_note(lab), "cat /proc/sys/kernel/random/boot_id"
    before = {host: host.run(boot_id) for host in lab.hosts}
    yield
    lab.on_all(Host.boot)
    assert [host for host in lab.hosts if host.run(boot_id) != before[host]] == hosts
    eventually(partial(_check_all, lab, note))
    for host in hosts:
        assert host.run("systemctl show --value -p NRestarts cube") == "0", host.name


def _running(lab: Lab, group: str) -> dict[str, dict[str, Any]]:
    """Return the running tasks of one of shop's groups, by the name of their host."""
    tasks = [task for task in lab.items("ps", "shop") if task["state"] == "running"]
    return {task["node_name"]: task for task in tasks if task["group"] == group}


def _database(lab: Lab) -> tuple[Host, str]:
    """Return the host and the container of shop/db."""
    tasks = _running(lab, "db")
    assert len(tasks) == 1, tasks
    return next((host, tasks[host.name]["handle"]) for host in lab.hosts if host.name in tasks)


def _write_note(lab: Lab) -> str:
    """Write new text to the volume and return it. Only that file and its directory are synced."""
    (host, container), note = _database(lab), secrets.token_hex()
    host.run(f"docker exec {container} sh -ec 'echo {note} > /data/note; sync /data/note /data'")
    return note


def _get(lab: Lab, host: Host, port: int, path: str) -> str:
    return lab.outside("curl", "-fsSm30", "--noproxy", "*", f"http://{host.address}:{port}/{path}")


def _check_all(lab: Lab, note: str = "") -> None:
    """Check that every task is reachable from outside through every host, and by name inside.

    The volume must contain `note`, or else a new note is written.
    """
    _check_cluster(lab)
    note = note or _write_note(lab)
    webs = _running(lab, "web")
    assert len(webs) == len(lab.hosts), webs
    for host in lab.hosts:
        assert _get(lab, host, DB_PORT, "note") == note
        assert _get(lab, host, WEB_PORT, "cgi-bin/client") == ROUTER
        assert "localhost" in _get(lab, host, PROCESS_PORT, "hosts")
    for host in lab.hosts:
        urls = "http://db/note http://db.shop/note http://plain/hosts"
        found = host.run(f"docker exec {webs[host.name]['handle']} timeout 60 wget -qO- {urls}")
        assert found.split()[:4] == [note, note, "127.0.0.1", "localhost"], found
    warnings = json.loads(lab.cube("status", "-o", "json"))["warnings"]
    assert not [warning for warning in warnings if "block" in warning], warnings


STEPS: dict[str, Callable[[Lab], str]] = {
    "install": install,
    "confinement": confinement,
    "network": network,
    "limits": limits,
    "firewalld": firewalld,
    "move": move,
    "reboot": reboot,
    "power-cut": power_cut,
    **project.STEPS,
}
