"""The steps that take the README's project through faults. Each of them needs `protect` first.

A visitor writes notes over HTTPS, and keeps a ledger of those that the site confirmed.
Each note is a row and a flushed file.
"""

import contextlib
import re
import secrets
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from tests.application.base_images import CADDY, DJANGO, IMAGES, POSTGRES, _cached
from tests.application.story import APPLICATION, SITE
from tests.documented.pages import ROOT, read_page
from tests.real_hosts.disk import ROUTER
from tests.real_hosts.lab import WAIT, Host, Lab, eventually
from tests.support.hosts.debian_server import write_files
from tests.support.servers.s3 import PASSWORD, find_rclone

OVERRIDE = Path(__file__).with_name("compose.override.yaml")
UPLOADS = "/var/lib/docker/volumes/notes_uploads*/_data"
WATCH_LIMIT = "/proc/sys/fs/inotify/max_user_watches"
REST_ADDRESS = f"{ROUTER}:8000"
FEW_WATCHES = 200
DIRECTORIES = 300
BUSY_WRITER = """
import os, time
file = os.open("/uploads/busy", os.O_CREAT | os.O_WRONLY)
os.write(file, os.urandom(16 << 20))  # a small file can be copied between two writes
while os.path.exists("/uploads/busy"):
    os.pwrite(file, os.urandom(4096), 0)
    time.sleep(0.005)
"""


def protect(lab: Lab) -> str:
    """Deploy the project, and wait until it is protected."""
    for name in (POSTGRES, DJANGO, CADDY):
        lab.on_all(partial(_load_image, name))
    lab.on_all(lambda host: host.run(f"echo {FEW_WATCHES} > {WATCH_LIMIT}"))
    blocks = read_page(ROOT / "README.md").blocks
    [compose] = [block.text for block in blocks if block.file == "compose.yaml"]
    directory = lab.directory / "notes"
    files = {"compose.yaml": compose, "app.py": APPLICATION, ".env": "DB_PASSWORD=horse\n"}
    write_files(directory, files | {OVERRIDE.name: OVERRIDE.read_text()})
    lab.cube("cluster", "settings", "ingress_acme=off")
    lab.cube("node", "cordon", "h3", "--yes")  # so that the data starts on the confined hosts
    lab.cube(
        "run", "-f", directory / "compose.yaml", "-f", directory / OVERRIDE.name, "--yes", *WAIT
    )
    lab.cube("node", "uncordon", "h3")
    _sql(lab, "create table if not exists notes (key text)")
    return _check_recovery(lab)


def _load_image(name: str, host: Host) -> None:
    if not host.run(f"docker images -q {name}"):
        host.run("docker load; sync", _cached(name, IMAGES[name]).read_bytes())


def rounds(lab: Lab) -> str:
    """Check that the standby gets new files, and that the kernel freezes a busy writer."""
    host, container = _web(lab)
    tree = secrets.token_hex(4)
    file = f"{tree}/{DIRECTORIES}/file"
    script = (
        f"cd /uploads; mkdir -p $(seq -f {tree}/%g {DIRECTORIES}); "
        f"echo x > {file}; chown 70:71 {file}; chmod 4750 {file}"
    )
    host.run(f"docker exec {container} sh -ec '{script}'")
    standby = _standby(lab)
    eventually(lambda: standby.run(f"stat -c %a:%u:%g {UPLOADS}/{file} | grep -x 4750:70:71"))
    eventually(lambda: host.run(f"test $(cat {WATCH_LIMIT}) -gt {FEW_WATCHES}"))

    pid = host.run(f"docker inspect -f '{{{{.State.Pid}}}}' {container}")
    events = f"/sys/fs/cgroup$(cut -d: -f3 /proc/{pid}/cgroup)/cgroup.events"
    host.run(f"docker exec -d {container} python3 -c '{BUSY_WRITER}'")
    try:
        host.run(f"file={events}; until [[ $(<$file) = *'frozen 1'* ]]; do sleep 0.2; done")
        eventually(lambda: standby.run(f"ls {UPLOADS}/busy"))
    finally:
        eventually(lambda: host.run(f"docker exec {container} rm /uploads/busy"))
    _check_recovery(lab)
    return (
        f"{host.name} raised its limit on watches and froze a writer; {standby.name} has the files"
    )


def schedule(lab: Lab) -> str:
    """Check that the scheduled service runs, and that its file reaches the standby."""
    standby = _standby(lab)
    eventually(lambda: standby.run(f"grep UTC {UPLOADS}/nightly"))
    return "the standby has the file of a scheduled run"


def agent_restart(lab: Lab) -> str:
    """Check that restarting the agent of the uploads stops neither the site nor the rounds."""
    host, container = _web(lab)
    started = f"docker inspect -f '{{{{.State.Running}}}} {{{{.State.StartedAt}}}}' {container}"
    before = host.run(started)
    host.run("systemctl stop cube")
    _write_note(lab, host)
    host.run("systemctl start cube")
    summary = _check_recovery(lab)
    assert host.run(started) == before
    return summary


def lease(lab: Lab) -> str:
    """Freeze the agent of the uploads, and check that its guard stops their writers."""
    host, container = _web(lab)
    host.run("systemctl kill --kill-whom=main --signal=STOP cube")
    try:
        host.run(f"docker wait {container}")
    finally:
        host.run("systemctl kill --kill-whom=main --signal=CONT cube")
    return _check_recovery(lab)


def shutdown(lab: Lab) -> str:
    """Reboot the host of the uploads with systemd, right after a write."""
    host, _ = _web(lab)
    boot_id = "cat /proc/sys/kernel/random/boot_id"
    before = host.run(boot_id)
    _write_note(lab, host)
    host.run("systemd-run --no-block systemctl reboot")
    eventually(lambda: host.run(f"test $({boot_id}) != {before}"))
    journal = host.run("journalctl --boot=-1 --output=cat _PID=1 + _SYSTEMD_UNIT=cube.service")
    assert "Stopping docker-" not in journal, "systemd, not Cube or Docker, stopped containers"
    assert "last_copies_not_sent" not in journal
    return _check_recovery(lab)


def host_death(lab: Lab) -> str:
    """Kill the host of the uploads, and salvage a file that had not reached the standby."""
    host, container = _web(lab)
    others = [other for other in lab.hosts if other is not host]
    stranded = f"/uploads/{secrets.token_hex(4)}"
    routes = "; ".join(f"ip route add blackhole {other.address}" for other in others)
    host.run(f"{routes}; docker exec {container} sh -c 'echo saved > {stranded}; sync -f /uploads'")
    with _unplugged(host):
        eventually(partial(_write_note, lab, others[0]))
        eventually(partial(_check_ledger, lab, others[1]))
        _in_web(lab, f"test ! -e {stranded}")
    summary = _check_recovery(lab)
    eventually(lambda: lab.cube("volume", "salvage", "notes", "--yes"))
    assert _in_web(lab, f"cat {stranded}") == "saved"
    return f"the uploads failed over from {host.name}, and a file was salvaged; {summary}"


def database_death(lab: Lab) -> str:
    """Kill the host of the database, right after a commit."""
    host, _ = _task(lab, "notes.db.0")
    other = next(other for other in lab.hosts if other is not host)
    key = secrets.token_hex(4)
    _sql(lab, f"insert into notes values ('{key}')")
    with _unplugged(host):
        eventually(partial(_write_note, lab, other))
        assert key in _request(lab, other, "GET", "").split()
    return f"the database failed over from {host.name}; {_check_recovery(lab)}"


@contextlib.contextmanager
def _unplugged(host: Host) -> Iterator[None]:
    host.unplug()
    try:
        yield
    finally:
        host.boot()


def backup(lab: Lab) -> str:
    """Back the project up, delete its rows and files, and restore them."""
    directory = lab.directory / "backups"
    with _rest_server(lab, directory) as address:
        lab.cube("secret", "set", "backup/password", "--yes", data=PASSWORD.encode())
        lab.cube("cluster", "settings", f"volume_repository={address}", *WAIT)
        try:
            lab.cube("volume", "backup", "notes", *WAIT)
            restic = ("env", f"RESTIC_PASSWORD={PASSWORD}", "restic", "--repo", str(directory))
            lab.outside(*restic, "--no-cache", "--no-lock", "check", "--read-data")
            _sql(lab, "truncate notes")
            _in_web(lab, "rm /uploads/synced*")
            lab.cube("volume", "restore", "notes", "--yes", *WAIT)
        finally:
            lab.cube("cluster", "settings", "volume_repository=off", "--yes")
    return _check_recovery(lab)


@contextlib.contextmanager
def _rest_server(lab: Lab, directory: Path) -> Iterator[str]:
    """Serve a restic repository, and yield its address. S3 would reject the lab's slow clocks."""
    directory.mkdir(exist_ok=True)
    url = f"http://{REST_ADDRESS}/"
    serve = ("serve", "restic", "--config=", "--quiet", f"--addr={REST_ADDRESS}", str(directory))
    with subprocess.Popen([*lab.enter, str(find_rclone()), *serve]) as server:
        try:
            eventually(lambda: lab.outside("curl", "-s", "--noproxy", "*", url))
            yield f"rest:{url}"
        finally:
            server.kill()


def _task(lab: Lab, name: str) -> tuple[Host, str]:
    """Return the host and the container of a running task."""
    tasks = {task["name"]: task for task in lab.items("ps", "notes") if task["state"] == "running"}
    assert name in tasks, tasks
    return lab.host(tasks[name]["node_name"]), tasks[name]["handle"]


def _web(lab: Lab) -> tuple[Host, str]:
    return _task(lab, "notes.web.0")


def _standby(lab: Lab) -> Host:
    volumes = {volume["name"]: volume["standby"] for volume in lab.items("volume", "ls")}
    assert volumes["notes_uploads"], volumes
    return lab.host(volumes["notes_uploads"]["node"])


def _in_web(lab: Lab, script: str) -> str:
    return lab.cube("exec", "notes.web.0", "--", "sh", "-ec", script)


def _sql(lab: Lab, statement: str) -> str:
    return lab.cube("exec", "notes/db", "--", "psql", "-U", "notes", "-Atc", statement)


def _request(lab: Lab, host: Host, method: str, key: str) -> str:
    options = ("-fksSm60", "--noproxy", "*", "--resolve", f"{SITE}:443:{host.address}")
    return lab.outside("curl", *options, "-X", method, f"https://{SITE}/{key}")


def _write_note(lab: Lab, host: Host) -> None:
    key = f"synced{secrets.token_hex(4)}"
    _request(lab, host, "POST", key)
    with (lab.directory / "ledger").open("a") as ledger:
        print(key, file=ledger)


def _ledger(lab: Lab) -> set[str]:
    return set((lab.directory / "ledger").read_text().split())


def _check_ledger(lab: Lab, host: Host) -> None:
    assert _ledger(lab) <= set(_request(lab, host, "GET", "").split()), "rows are missing"
    assert _ledger(lab) <= set(_in_web(lab, "ls /uploads").split()), "files are missing"


def _check_recovery(lab: Lab) -> str:
    """Wait until every host serves the site, no note is missing, and the project is protected."""

    def is_protected() -> None:
        statuses = {node["status"] for node in lab.items("node", "ls")}
        assert statuses == {"ready"}, statuses
        status = lab.cube("status", "notes")
        assert re.search("notes is protected: .* no commit in db", status), status

    def has_all_notes(standby: Host) -> None:
        copied = standby.run(f"ls {UPLOADS}").split()
        assert _ledger(lab) <= set(copied), copied

    for host in lab.hosts:
        eventually(partial(_write_note, lab, host))
    eventually(partial(_check_ledger, lab, lab.hosts[0]))
    eventually(is_protected)
    eventually(partial(has_all_notes, _standby(lab)))
    return f"all {len(_ledger(lab))} notes are there, and the project is protected"


STEPS: dict[str, Callable[[Lab], str]] = {
    "protect": protect,
    "rounds": rounds,
    "agent-restart": agent_restart,
    "schedule": schedule,
    "lease": lease,
    "shutdown": shutdown,
    "host-death": host_death,
    "database-death": database_death,
    "backup": backup,
}
