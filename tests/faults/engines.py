"""Simulated hosts that each run their own Docker Engine in their own network namespace."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Collection, Iterator
from pathlib import Path
from unittest import mock

import docker
import psutil

from tests.e2e.harness import wait_for
from tests.faults.networks import Hosts, why_no_hosts
from tests.raft.disks import HOST_DISK_MB, Disk
from tests.support.programs import why_missing

CHECKOUT = Path(__file__).resolve().parents[2]
PROGRAMS = ("dockerd", "busybox", "nft", "iptables", "conntrack", "wg", "wireguard-go", "rsync")


class HostsWithEngines(Hosts):
    """Simulated hosts that each have a Docker Engine with the busybox image.

    Commands that run on a host find its engine through DOCKER_HOST. `args` are passed on to
    scripts/test-engine for the first start. With `has_disks`, each host has a file system of its
    own, whose unflushed writes a crash discards.
    """

    def __init__(
        self, count: int, *args: str, nat: bool | Collection[int] = False, has_disks: bool = False
    ) -> None:
        self._homes = Path(
            tempfile.mkdtemp(prefix="engines-")
        )  # tmp_path is too long for a socket path
        self._disks: dict[int, list[Disk]] = {}  # each host's own comes first
        super().__init__(count, nat=nat)
        try:
            for number in range(1, count + 1):
                if has_disks:
                    self._disks[number] = [Disk(self.root(number), HOST_DISK_MB)]
                    self._share_mounts(number)
                self.start_engine(number, *args)
                _script(["scripts/tools/busybox-image", "--host", self.engine(number)])
            self.flush()
        except BaseException:
            self.close()
            raise

    def engine(self, number: int) -> str:
        return f"unix://{self._home(number)}/docker.sock"

    def containerd(self, number: int) -> Path:
        return self._home(number) / "containerd.sock"

    def engine_data(self, number: int) -> Path:
        return self._home(number) / "data"

    def engine_pid(self, number: int) -> int:
        return int((self._home(number) / "docker.pid").read_text())

    def root(self, number: int) -> Path:
        """Return the directory for everything that the host stores."""
        return self._homes / str(number)

    def _home(self, number: int) -> Path:
        return self.root(number) / "engine"

    def _share_mounts(self, number: int) -> None:
        """Do as systemd does. Otherwise dockerd mounts over its data, and hides the disks there."""
        _output("mount", "--make-rshared", str(self.root(number)))

    def flush(self) -> None:
        """Make what a test has put on the hosts so far survive a crash."""
        for disks in self._disks.values():
            for disk in disks:
                disk.flush()

    def start_engine(self, number: int, *args: str) -> None:
        """Start the host's Docker Engine, passing `args` on to scripts/test-engine."""
        start = ["scripts/test-engine", "start", str(self._home(number)), "--net", "none", *args]
        _script(start, super().wrap(number, []))

    def kill_engine(self, number: int, sent: signal.Signals = signal.SIGKILL) -> None:
        """Kill the host's Docker Engine but leave its containers running."""
        pid = self.engine_pid(number)
        os.kill(pid, sent)
        wait_for("the engine has ended", lambda: not Path(f"/proc/{pid}").exists())

    def restart_engine(self, number: int) -> None:
        """Restart the engine as systemd would. From then on, its containers stop when it does."""
        self.kill_engine(number, signal.SIGTERM)
        self.start_engine(number, "--no-live-restore")

    def add_volumes_disk(self, number: int, megabytes: int) -> Disk:
        """Put the host's Docker volumes on a new disk, which close() removes."""
        self.kill_engine(number)
        path = self.engine_data(number) / "volumes"
        shutil.rmtree(path)
        disk = Disk(path, megabytes, image=self._homes / f"volumes-{number}.img")
        (path / "lost+found").rmdir()  # the engine would take it for a volume
        if number in self._disks:
            self._disks[number].append(disk)
        self.start_engine(number)
        self.flush()
        return disk

    def crash(self, number: int) -> None:
        """Simulate a power loss and reboot of the host.

        This kills all processes, deletes the veth links other than eth0 and flushes the firewall
        rules. Afterwards, the host's disks show what has survived.
        """
        if number in self._disks:
            self._cut_power(number)
        else:
            self._kill_containers(number)
        name = self._namespace(number)
        _kill_all(name)
        for link in json.loads(_output("ip", "-n", name, "-json", "link", "show", "type", "veth")):
            if link["ifname"] != "eth0":  # deleting one end of a veth pair deletes both
                args = ["ip", "-n", name, "link", "del", link["ifname"]]
                subprocess.run(args, check=False, capture_output=True)
        _output(*self.wrap(number, ["nft", "flush", "ruleset"]))

    def _kill_containers(self, number: int) -> None:
        with contextlib.closing(docker.APIClient(base_url=self.engine(number))) as client:
            while containers := client.containers():
                for container in containers:
                    with contextlib.suppress(docker.errors.APIError):  # it has just ended
                        client.kill(container["Id"])

    def _cut_power(self, number: int) -> None:
        container_ids = set(os.listdir(self.engine_data(number) / "containers"))
        # The disks go first, because a container's end flushes the file system under it.
        for disk in reversed(self._disks[number]):
            disk.cut_power()
        doomed: set[int] = set()

        def have_all_ended() -> bool:
            nonlocal doomed
            doomed = {pid for pid in doomed | self.pids(number) if _kill(pid)}
            return _remove_cgroups(container_ids) and not doomed

        wait_for("the host's processes have ended", have_all_ended)
        for disk in self._disks[number]:
            disk.restore_power()
        self._share_mounts(number)
        for name in ("cd", "exec"):  # a real host keeps these in memory
            shutil.rmtree(self._home(number) / name)
        self.containerd(number).unlink(missing_ok=True)
        self._boot_id_file(number).write_text(f"{uuid.uuid4()}\n")

    def _boot_id_file(self, number: int) -> Path:
        return self._homes / f"boot-id-{number}"

    def pids(self, number: int) -> set[int]:
        """Return the host's processes, including those of its containers."""
        found = set(map(int, _output("ip", "netns", "pids", self._namespace(number)).split()))
        return {pid for ancestor in found for pid in _family(ancestor)}

    def wrap(self, number: int, command: list[str]) -> list[str]:
        if "agent" in command and (boot_id := self._boot_id_file(number)).exists():
            script = f'mount --bind {boot_id} /proc/sys/kernel/random/boot_id && exec "$@"'
            command = ["unshare", "-m", "--propagation=slave", "sh", "-c", script, "sh", *command]
        variables = [
            f"DOCKER_HOST={self.engine(number)}",
            f"CONTAINERD_ADDRESS={self.containerd(number)}",
        ]
        return super().wrap(number, ["env", *variables, *command])

    def close(self) -> None:
        for home in self._homes.glob("*/engine"):
            _script(["scripts/test-engine", "stop", str(home)])
        for number in range(1, self.count + 1):
            # Tunnel processes keep running after their agent exits.
            _kill_all(self._namespace(number))
        for disks in self._disks.values():
            disks[0].remove()
        shutil.rmtree(self._homes, ignore_errors=True)
        super().close()


def _family(pid: int) -> Iterator[int]:
    yield pid
    with contextlib.suppress(OSError):  # it has just ended
        for path in Path(f"/proc/{pid}/task").glob("*/children"):
            for child in path.read_text().split():
                yield from _family(int(child))


def _kill(pid: int) -> bool:
    """Kill a process, and return True if it had not ended yet."""
    try:
        process = psutil.Process(pid)
        process.kill()
        return process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1
    except psutil.NoSuchProcess:
        return False


def _remove_cgroups(container_ids: Collection[str]) -> bool:
    """Remove the containers' cgroups, which may be frozen. Return False if some are still in use."""
    groups = (Path(name) for name, _, _ in os.walk("/sys/fs/cgroup"))
    own = [group for group in groups if group.name in container_ids]
    for group in own:
        with contextlib.suppress(OSError):
            if (state := group / "freezer.state").exists():  # in version 1, even SIGKILL waits
                state.write_text("THAWED")
            group.rmdir()
    return not any(group.exists() for group in own)


def _kill_all(namespace: str) -> None:
    """Kill every process in the network namespace."""
    done = subprocess.run(
        ["ip", "netns", "pids", namespace], capture_output=True, text=True, timeout=60, check=False
    )
    for pid in done.stdout.split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)


def _output(*args: str) -> str:
    return subprocess.run(args, capture_output=True, text=True, timeout=60, check=True).stdout


def _script(args: list[str], before: list[str] | None = None) -> None:
    done = subprocess.run(
        [*(before or []), sys.executable, *args],
        cwd=CHECKOUT,
        capture_output=True,
        text=True,
        timeout=180,
        check=False,
    )
    assert done.returncode == 0, f"{' '.join(args)}: {done.stderr}"


def why_no_engines() -> str:
    """Return the reason why this machine cannot run per-host engines, or "" if it can."""
    return why_missing(*PROGRAMS) or why_no_hosts()


@contextlib.contextmanager
def resolving_with(directory: Path, name_server: str, hosts: str = "") -> Iterator[None]:
    """Make the agents that start in this block use a name server, and more lines in /etc/hosts."""
    wrap = HostsWithEngines.wrap
    files = {
        "resolv.conf": f"nameserver {name_server}\n",
        "hosts": f"{Path('/etc/hosts').read_text()}\n{hosts}",
    }
    for name, text in files.items():
        (directory / name).write_text(text)
    script = "".join(f"mount --bind {directory / name} /etc/{name} && " for name in files)

    def wrapped(self: HostsWithEngines, number: int, command: list[str]) -> list[str]:
        if "agent" in command or "ui" in command:
            command = ["unshare", "--mount", "sh", "-c", f'{script}exec "$@"', "sh", *command]
        return wrap(self, number, command)

    with mock.patch.object(HostsWithEngines, "wrap", wrapped):
        yield
